"""Jobs on several machines, with real processes and a real network between the ranks."""

import json
import shutil
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import pytest

import keyquorum
from keyquorum import Reason
from keyquorum.cli import run
from keyquorum.jobs.outcomes.logs import NEXT_ATTEMPT
from tests.support import forked
from tests.support.ceremonies import refused
from tests.support.cluster import deciding, eventually, operator_of
from tests.support.custodian import PASSPHRASE
from tests.support.jobs.ranks import HEAD, KEY, client, command, lines, second, submit
from tests.support.processes.ledger_of_ranks import evidence_of_ranks
from tests.support.processes.scheduling import idle
from tests.support.processes.two_owners import add_hospital

__all__ = ["client", "second"]
pytestmark = pytest.mark.slow

RESUMING = """
state = Path(os.environ["KEYQUORUM_CHECKPOINT"], "state")
before = state.read_text() if state.exists() else "nothing"
print("continues from", before, flush=True)
if before == "nothing":
    exchange("both are here")
    Path(f"{state}.tmp").write_text(f"step of {RANK}")
    os.rename(f"{state}.tmp", state)
    time.sleep(100)
(OUT / "other").write_text(exchange(before))
"""


def has_both_steps(running, job):
    """A first checkpoint can be from the moment at which only one rank had written. Its parts differ in size."""
    with closing(sqlite3.connect(running.layout.coordinator / "coordinator.db", timeout=30)) as database:
        query = "SELECT kind, committed FROM artifacts WHERE job_id = ? AND complete ORDER BY updated_at DESC"
        sizes = dict(database.execute(query, [job.id]))
    newest = next((kind for kind in sizes if kind in ("ckpt-a", "ckpt-b")), None)
    return newest is not None and sizes[newest] == sizes.get(f"{newest}1")


def test_the_ranks_talk_and_the_result_has_the_output_log_and_evidence_of_each(running, client, job, capsys):
    script = "print('got', exchange(f'from {RANK}')); (OUT / 'rank-1').write_text(str(RANK)); print('end', end='')"
    submitted = submit(running, client, job, script)
    with client.result(submitted, timeout=120) as result:
        assert dict(result.files) == {"rank-0/rank-1": b"0", "rank-1/rank-1": b"1"}
        assert result.log == b"[rank 0] got from 1\n[rank 0] end\n[rank 1] got from 0\n[rank 1] end\n"
        assert result.ranks[0].worker == result.statement.worker != result.ranks[1].worker
        assert sorted(b"".join(client.logs(submitted)).splitlines()) == sorted(result.log.splitlines())
    shown = json.loads(command(running, capsys, "job", "result", submitted.id, "--json"))
    assert [each["evidence_sha256"] for each in shown["ranks"]] == [each.evidence_sha256 for each in result.ranks]
    assert evidence_of_ranks(running.layout, submitted.id) == [each.evidence_sha256 for each in result.ranks]
    assert "ended" in [each.event for each in client.telemetry(submitted).records]
    assert client.delete(submitted)


def test_an_output_comes_from_the_first_rank_and_never_lacks_the_files_of_another(running, client, job):
    outputs = {"of-ranks": "model"}
    script = "Path('model').mkdir(); RANK or Path('model/weights').write_text('w')"
    with client.result(submit(running, client, job, script, outputs=outputs), timeout=120) as result:
        assert (result.outputs["of-ranks"].version, dict(result.files)) == (1, {})
    sharded = submit(running, client, job, "Path('model').write_text(str(RANK))", outputs=outputs)
    with refused(Reason.JOB_FAILED, client.result, sharded).result as result:
        assert "this rank wrote to output of-ranks" in result.statement.reason
        assert (result.outputs, sorted(result.files.values())) == ({}, [b"0", b"1"])


def test_a_rank_that_fails_stops_the_others(running, client, job):
    script = "print('begun', flush=True); exchange('x'); time.sleep(100) if RANK == 0 else sys.exit(3)"
    with refused(Reason.JOB_FAILED, client.result, submit(running, client, job, script)).result as result:
        assert (result.statement.outcome, result.exit_code) == ("failed", 3)
        assert result.statement.reason.startswith("rank 1")
        assert result.log == b"[rank 0] begun\n[rank 1] begun\n"


def test_a_cancelled_job_keeps_the_output_and_the_last_checkpoint_of_every_rank(running, client, job, tmp_path):
    script = """
import signal
state = Path(os.environ["KEYQUORUM_CHECKPOINT"], "state")
if state.exists():
    sys.exit(print(state.read_text()))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(time.sleep(RANK) or state.write_text(f"saved by {RANK}") and 0))
(OUT / 'half').touch()
print('begun', flush=True)
time.sleep(100)
"""
    submitted = submit(running, client, job, script)
    assert lines(client, submitted, 2) == [b"[rank 0] begun", b"[rank 1] begun"]
    client.cancel(submitted)
    with refused(Reason.JOB_FAILED, client.result, submitted).result as result:
        assert (result.statement.outcome, set(result.files)) == ("cancelled", {"half", "rank-1/half"})
    saved = client.fetch_checkpoint(submitted, tmp_path / "out")
    assert {path.parent.name: path.read_text() for path in saved} == {"rank-0": "saved by 0", "rank-1": "saved by 1"}
    with client.result(submit(running, client, job, script, resume=submitted), timeout=120) as result:
        assert result.log == b"[rank 0] saved by 0\n[rank 1] saved by 1\n"


def test_after_a_rank_is_killed_all_continue_from_one_checkpoint(running, second, client, job):
    submitted = submit(running, client, job, RESUMING)
    lines(client, submitted, 2)
    eventually(lambda: has_both_steps(running, submitted), "a checkpoint with the steps of both ranks", 90)
    client.key_rotate(KEY)  # the next attempt gets its keys from the retired epoch
    second.kill()
    second.launch()
    with client.result(submitted, timeout=120) as result:
        assert dict(result.files) == {"other": b"step of 1", "rank-1/other": b"step of 0"}
    first, last = b"".join(client.logs(submitted)).split(NEXT_ATTEMPT)
    assert b"[rank 1] continues from nothing\n" in first
    assert b"[rank 1] continues from step of 1\n" in last


def test_the_limits_of_a_grant_hold_for_the_sum_of_all_ranks(running, client, job, tmp_path):
    with keyquorum.connect(add_hospital(running.layout, "clinic"), passphrase=PASSPHRASE) as clinic:
        (tmp_path / "ages").write_text("0123456789")
        clinic.encrypt(KEY, tmp_path / "ages", tmp_path / "ages.kqs", classification="research", name="ages")
        clinic.data_push(tmp_path / "ages.kqs")
        with (job / "job.toml").open("a") as file:
            file.write('[data]\n"clinic/ages" = "/data/ages"\n')
        script = "ages = open('/data/ages').read(); print(ages); (OUT / 'copy').write_text(ages)\n"
        script += "(OUT / 'mean').write_text(ages[RANK * 5 :][: int(os.environ['SIZE'])])"

        def grant(**limits):
            clinic.grant_create("ages", to="alice", until="1h", outputs={"mean": 8}, **limits)

        grant()
        refused(Reason.GRANT, submit, running, client, job, script)
        grant(nodes=2, runs=1)  # both ranks are one run
        too_much = submit(running, client, job, script, env={"SIZE": "5"})
        with refused(Reason.JOB_FAILED, client.result, too_much).result as result:
            assert (result.statement.outcome, dict(result.files)) == ("output-too-large", {})
        grant(nodes=2, review_outputs=True)
        leak = "Path(os.environ['KEYQUORUM_CHECKPOINT'], 'copy').write_text(open('/data/ages').read()); sys.exit(1)"
        leaking = submit(running, client, job, leak)
        client.wait(leaking, timeout=120)
        refused(Reason.NOT_FOUND, client.fetch_checkpoint, leaking, tmp_path / "leak")
        with closing(sqlite3.connect(running.layout.coordinator / "coordinator.db", timeout=30)) as database:
            kinds = [kind for (kind,) in database.execute("SELECT kind FROM artifacts WHERE job_id = ?", [leaking.id])]
        assert not [kind for kind in kinds if kind.startswith("ckpt")]
        refused(Reason.GRANT, lambda: submit(running, client, job, script, resume=too_much))
        held = submit(running, client, job, script, env={"SIZE": "4"})
        refused(Reason.APPROVAL, client.result, held)
        clinic.grant_approve(held.id, clinic.grant_review(held.id).digest)
        with client.result(held) as result:
            assert dict(result.files) == {"mean": b"0123", "rank-1/mean": b"5678"}
            assert b"0123" not in result.log + b"".join(client.logs(held))


@pytest.mark.release_check
def test_a_packed_job_runs_on_workers_that_were_started_for_it(
    running, second, client, job, tmp_path, capsys, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", running.layout.owner_passphrase.read_text())
    monkeypatch.chdir(tmp_path)
    (job / "main.py").write_text(HEAD + "(OUT / 'other').write_text(exchange(str(RANK)))")
    (job / "job.toml").write_text("nodes = 2\n" + (job / "job.toml").read_text())
    inside = f"--to key.kqpub --identity {running.layout.root}/alice.key.json"
    assert run(f"key export {KEY} --out key.kqpub --profile {running.layout.profile}".split()) == 0
    assert run(f"job pack job --region {running.region} --out job.kqj {inside}".split()) == 0
    with idle(running):
        second.stop()
        try:
            packed = client.submit_packed("job.kqj")
            line = [*running.cluster.worker.command, "--job", packed.id]
            with ThreadPoolExecutor(2) as threads:  # they share a name
                ended = list(threads.map(lambda _: forked.run(line, capture_output=True, check=False), range(2)))
        finally:
            second.launch()
    assert [each.returncode for each in ended] == [0, 0], ended
    client.fetch_packed(packed.id, "result.kqr")
    assert run(f"job unpack job.kqj result.kqr --out out {inside}".split()) == 0
    assert [(tmp_path / "out" / name).read_text() for name in ("other", "rank-1/other")] == ["1", "0"]


@pytest.mark.release_check
def test_the_ranks_outlast_a_restart_of_the_coordinator_and_a_pool_takes_a_rank(running, second, client, job, tmp_path):
    script = "print('begun', flush=True); time.sleep(15); (OUT / 'other').write_text(exchange(str(RANK)))"
    with idle(running):
        pool = replace(running.cluster.worker, command=[*running.cluster.worker.command, "--jobs", "2"], popen=None)
        pool.launch()
        try:
            submitted = submit(running, client, job, script)
            lines(client, submitted, 2)
            running.cluster.coordinator.kill()
            running.cluster.start([running.cluster.coordinator])
            with client.result(submitted, timeout=120) as result:
                assert dict(result.files) == {"other": b"1", "rank-1/other": b"0"}
        finally:
            pool.stop()
    assert NEXT_ATTEMPT not in b"".join(client.logs(submitted))


@pytest.mark.release_check
def test_a_rank_whose_evidence_is_refused_starts_no_program_and_is_replaced(running, second, client, job, tmp_path):
    folder = shutil.copytree(running.layout.worker, tmp_path / "changed")
    (folder / "platform" / "measurement").write_text("0" * 96)
    with idle(running):
        submitted = submit(running, client, job, "print(exchange(str(RANK)))")
        done = forked.run([*running.cluster.worker.command[:-1], str(folder), "--job", submitted.id], check=False)
        assert done.returncode == 126
        eventually(lambda: client.job(submitted).state == "ready", "the job waits again")
    assert sorted(b"".join(client.logs(submitted, timeout=120)).splitlines()) == [b"[rank 0] 1", b"[rank 1] 0"]


@pytest.mark.release_check
def test_a_policy_sees_the_number_of_machines(running, client, job):
    rule = '@id("alone") forbid (principal, action, resource is Job) when { resource.nodes > 1 };'
    with deciding(running, operator_of(running), rule, *(name for name, _ in running.layout.custodians)):
        assert "alone" in str(refused(Reason.POLICY, submit, running, client, job, ""))
