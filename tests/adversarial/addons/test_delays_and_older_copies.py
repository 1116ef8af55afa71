"""The coordinator cannot delay a monitor's alarms, or spoil a copy of an earlier release."""

import asyncio
import itertools
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

from keyquorum.addons.audit.watch import Monitor, Watching
from keyquorum.addons.audit.watch_state import WatchState
from keyquorum.cli import run
from keyquorum.cluster.ledger.source import DirectorySource
from tests.support.boards.lying_board import founded, made
from tests.support.logs.monitors import EARLIER, release
from tests.support.scenes.auditing import desk
from tests.support.scenes.ledger_world import TestLog, serve

__all__ = ["founded", "made"]
pytestmark = pytest.mark.slow


def older_copy(at, path, rest):
    """As earlier releases stored it if the log had no partial file: the full one, with a rest that is not verified."""
    export = ["ledger", "export", str(at.folder / "copy"), *at.offline]
    assert run(export) == 0
    (at.folder / f"copy/{path}.p/5").unlink()
    (at.folder / "copy" / path).write_bytes(TestLog(at.world, [*EARLIER, *[rest] * 300]).files[path])
    at.publish([b"true"] * 300)
    return export


def test_a_refused_export_leaves_a_copy_of_an_earlier_release_whole(tmp_path):
    at = desk(tmp_path, EARLIER)
    export = older_copy(at, "tile/0/000", b"true")
    verify = ["ledger", "verify", *at.options, "--log", str(tmp_path / "copy")]
    (tmp_path / "log/tile/entries/000").write_bytes(TestLog(at.world, [b"false"] * 300).files["tile/entries/000"])
    assert (run(verify), run(export), run(verify)) == (0, 1, 0)


def test_a_copy_of_an_earlier_release_can_be_updated_after_one_false_answer(tmp_path):
    export = older_copy(desk(tmp_path, EARLIER), "tile/entries/000", b"false")
    assert 0 in [run(export) for _ in range(3)]


def test_a_refused_export_keeps_the_false_file(tmp_path):
    at = desk(tmp_path, EARLIER)
    (tmp_path / "log/tile/0/000.p/5").write_bytes(bytes(160))
    assert run(["ledger", "export", str(tmp_path / "copy"), *at.offline]) == 1
    assert (tmp_path / "copy/refused/tile/0/000.p/5").exists()


async def test_a_release_after_the_start_is_reported_although_the_first_round_is_late(tmp_path):
    at, events = desk(tmp_path, EARLIER), []
    state = WatchState(tmp_path / "state", tmp_path / "evidence")
    monitor = Monitor(DirectorySource(tmp_path / "log"), lambda: at.world.trust, state, Watching({"demo"}, 3600))
    (tmp_path / "log/checkpoint").unlink()
    await monitor.round(events.append)
    await asyncio.sleep(1.1)
    at.publish([release()])
    await monitor.round(events.append)
    await monitor.round(events.append)
    assert [each.kind for each in events if each.alarm] == ["release"]


def test_a_slow_board_does_not_keep_a_monitor_from_reading(founded, tmp_path):
    founded.join("owner", "alice")
    count = itertools.count()

    def slow(_):
        time.sleep(0.7)
        return [(b"%d" % next(count)).ljust(3 << 20) for _ in range(3)]

    with serve({}) as server:
        words = ["--state", tmp_path / "state", "--profile", founded.root / "alice/profile.toml", "--log", server.url]
        program = [Path(sys.executable).with_name("keyquorum"), "audit", "watch", "--every", "1", *words]
        with subprocess.Popen(program, stdout=subprocess.PIPE) as monitor:
            select.select([monitor.stdout], [], [], 30)
            founded.board.lie = slow
            time.sleep(8)
            monitor.kill()
    assert len(server.requests) > 3
