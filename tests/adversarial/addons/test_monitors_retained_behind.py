"""With "3 of 5", one honest custodian is kept at an old checkpoint, and two corrupt ones cosign that with it.

The other four decide a longer log, so the cluster goes on without an end. Auditors get the old checkpoint, and one
cosignature on the longer log to complete a deciding set.
"""

from __future__ import annotations

import json
import time

import pytest

from keyquorum.cli import run
from keyquorum_core.release.protocol import ReleaseEntry
from tests.support.logs.monitors import AHEAD, BEHIND, EARLIER, JOB, WATCH
from tests.support.scenes.auditing import desk
from tests.support.scenes.ledger_world import TestLog

pytestmark = pytest.mark.slow


@pytest.fixture
def auditor(tmp_path, capsys):
    at = desk(tmp_path, EARLIER)
    at.publish(by=BEHIND)

    def command(*words):
        capsys.readouterr()
        return run([*map(str, words), "--json", *at.offline]), capsys.readouterr().out

    return at, command


def release_unseen(at):
    now = int(time.time())
    at.log.grow([ReleaseEntry(JOB, "00" * 32, "00" * 32, "11" * 32, "demo", 1, now, "worker").to_bytes()])
    at.log.files[f"cosigned/{AHEAD}"] = at.log.checkpoint(now, [AHEAD])
    at.log.write(at.folder / "log")


def test_the_monitor_reports_the_releases_that_a_counted_cosignature_covers(auditor):
    at, command = auditor
    command(*WATCH, at.folder / "state.json")
    release_unseen(at)
    status, printed = command(*WATCH, at.folder / "state.json")
    assert (status, [json.loads(each)["event"] for each in printed.splitlines()]) == (1, ["verified", "release"])


def test_a_complete_exposure_has_them_too(auditor):
    at, command = auditor
    release_unseen(at)
    status, printed = command("audit", "exposure", "tdx:" + "ab" * 16)
    assert (status, [each["id"] for each in json.loads(printed)["jobs"]]) == (0, [JOB])


def test_cosignatures_on_two_longer_logs_decide_nothing(auditor):
    at, _ = auditor
    now, fork = int(time.time()), TestLog(at.world, [*EARLIER, b"another", b"more"])
    at.publish(age=2 * 86400, by=BEHIND)
    release_unseen(at)
    at.log.files["cosigned/ch-1"] = fork.checkpoint(now, BEHIND)
    at.log.files |= {path: data for path, data in fork.files.items() if path.startswith("tile")}
    at.log.write(at.folder / "log")
    assert run(["ledger", "verify", "--max-decision-age", "3600", *at.offline]) == 1


def test_a_copy_that_ends_before_a_cosignature_can_be_verified(auditor):
    at, command = auditor
    release_unseen(at)
    assert command("ledger", "export", at.folder / "copy")[0] == 0
    assert run(["ledger", "verify", *at.options, "--log", str(at.folder / "copy")]) == 0
