"""One hostile answer or leaf does no lasting harm to an auditor's state, copy or report."""

import json
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from keyquorum.cli import run
from keyquorum.cluster.profile import load_profile
from keyquorum_core.entries.successor_ledger import continue_from
from keyquorum_core.entries.types import NOTHING, AlarmEntry, ChangeEntry, TelemetryEntry
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.notes import NoteSignature
from tests.support.boards.lying_board import founded, made
from tests.support.logs.monitors import EARLIER, JOB, WATCH, release
from tests.support.scenes.auditing import desk
from tests.support.scenes.ledger_world import TestLog, World, log_signer, serve

__all__ = ["founded", "made"]
pytestmark = pytest.mark.slow

DIGEST = "11" * 32


@pytest.mark.parametrize("name", ["a\x7f", "a\x9b", "a\u202e", "a\uffff"], ids=ascii)
def test_an_invented_signature_line_does_not_end_a_monitor(tmp_path, capsys, name):
    at = desk(tmp_path, EARLIER)
    watch = [*WATCH, str(tmp_path / "state"), *at.offline]
    at.log.files["checkpoint"] += NoteSignature(name, b"1234", b"x").line().encode()
    at.log.write(tmp_path / "log")
    assert run(watch) == 0
    at.publish([release()])
    run(watch)
    assert "ALARM release" in "".join(capsys.readouterr())


def test_a_single_check_that_is_stopped_is_no_success(tmp_path):
    at, asked, done = desk(tmp_path, EARLIER), threading.Event(), threading.Event()
    with serve(at.log.files) as server:
        server.answer = lambda *_: asked.set() or done.wait(30)
        words = [*WATCH, tmp_path / "state", *at.options, "--log", server.url]
        with subprocess.Popen([Path(sys.executable).with_name("keyquorum"), *words]) as monitor:
            asked.wait(30)
            monitor.terminate()
        done.set()
    assert monitor.returncode == 3


def report(at, *more):
    assert run(["audit", "report", "--out", str(at.folder / "out"), *more, *at.offline]) == 0
    return (at.folder / "out/report.html").read_text(), json.loads((at.folder / "out/report.json").read_text())


def test_large_numbers_in_leaves_do_not_prevent_a_report(tmp_path):
    digests = {f"{name}_sha256": NOTHING for name in ("worker", "evidence", "previous", "statement", "content")}
    leaf = TelemetryEntry(
        job_id=JOB, sequence=0, records=2**53 - 1, last=True, development=False, time=int(time.time()), **digests
    )
    assert JOB in report(desk(tmp_path, [release(), *[leaf.to_bytes()] * 1025]))[0]


def test_a_report_shows_a_change_as_readable(tmp_path):
    change = ChangeEntry(kind="policy", topic_sha256=DIGEST, content_sha256=DIGEST, time=int(time.time()))
    assert report(desk(tmp_path, [change.to_bytes()]))[0].count("unreadable bytes") == 0


def test_a_report_does_not_count_a_listed_leaf_as_left_out(tmp_path):
    alarm = AlarmEntry(alarm="fork", seat="coordinator", evidence_sha256=DIGEST, time=2**40)
    assert report(desk(tmp_path, [release(), alarm.to_bytes(), release()]))[1]["leaves_after"] == 0


@pytest.mark.parametrize("false", ["tile/entries/000", "tile/"])
def test_a_copy_can_be_updated_after_one_false_answer(tmp_path, false):
    at = desk(tmp_path, EARLIER)
    export = ["ledger", "export", str(tmp_path / "copy"), *at.offline]
    assert run(export) == 0
    at.publish([b"true"] * 300)
    for path, data in TestLog(at.world, [*EARLIER, *[b"false"] * 300]).files.items():
        if path.startswith(false):
            (tmp_path / "log" / path).write_bytes(data)
    assert run(export) == 1
    at.publish([b"later"])
    assert run(export) == 0


def test_a_failed_update_leaves_a_verified_copy_whole(tmp_path):
    """The log serves a full bundle for a partial one, with false leaves after the checkpoint's end."""
    at = desk(tmp_path, EARLIER)
    export = ["ledger", "export", str(tmp_path / "copy"), *at.offline]
    verify = ["ledger", "verify", *at.options, "--log", str(tmp_path / "copy")]
    (tmp_path / "log/tile/0/000.p/5").unlink()
    (tmp_path / "log/tile/0/000").write_bytes(at.log.files["tile/0/000.p/5"].ljust(8192, b"x"))
    assert (run(export), run(verify)) == (0, 0)
    at.publish([b"more"] * 300)
    run(export)
    assert run(verify) == 0


def test_a_copy_has_the_files_that_the_second_verifier_reads(tmp_path):
    at = desk(tmp_path, EARLIER)
    at.log.grow([b"more"] * 300)
    at.log.write(tmp_path / "log")
    (tmp_path / "log/tile/entries/000.p/5").unlink()
    assert run(["ledger", "export", str(tmp_path / "copy"), *at.offline]) == 0
    assert (tmp_path / "copy/tile/entries/000.p/5").exists()


def test_a_fork_is_reported_although_its_evidence_cannot_be_stored(tmp_path, capsys):
    at = desk(tmp_path, EARLIER)
    watch = [*WATCH, str(tmp_path / "state"), *at.offline]
    assert run(watch) == 0
    (tmp_path / "state.evidence").write_text("no folder")
    other = TestLog(at.world, [b"other"] * len(EARLIER))
    (tmp_path / "log/checkpoint").write_bytes(other.checkpoint(int(time.time())))
    assert run(watch) == 1
    assert "ALARM fork" in (said := capsys.readouterr().out)
    assert "NOT stored" in said


@pytest.mark.parametrize(("size", "root", "status"), [(7, b"a", 1), (9, b"b", 0)], ids=["leaves it out", "has it"])
def test_a_continuation_is_compared_with_the_longer_log_that_the_monitor_has_read(tmp_path, size, root, status):
    old = World(log_signer("demo/old", "old"))
    at = desk(tmp_path, [continue_from(old.signer.keys, Checkpoint("demo/old", size, root * 32), 1).to_bytes()])
    notes = {"checkpoint": old.cosigned(7, b"a" * 32).decode(), "ahead": old.cosigned(9, b"b" * 32).decode()}
    (tmp_path / "state").write_text(json.dumps({"version": 1, "quorum_time": int(time.time()), **notes}))
    assert run([*WATCH, str(tmp_path / "state"), *at.offline]) == status


def test_a_monitor_follows_the_roster_as_other_commands_do(founded, tmp_path):
    founded.join("owner", "alice")
    founded.agree(quorum=3)
    profile = founded.root / "alice/profile.toml"
    with serve({}) as server:
        run([*WATCH, str(tmp_path / "state"), "--profile", str(profile), "--log", server.url])
    assert load_profile(profile).roster.version == 2
