"""Acknowledged jobs outlast the coordinator's database, whatever the store is made to say."""

import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from unittest.mock import Mock

import pytest
from sqlalchemy import delete, update

from keyquorum_coordinator.backup import databases
from keyquorum_coordinator.backup.file import RowEntry
from keyquorum_coordinator.migration.unrecorded_changes import note_first_start
from keyquorum_coordinator.rebuilding.losses import find_missing
from keyquorum_coordinator.storage.database import JobRow
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_coordinator.storage.objects import Objects
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.jobs.deletions import job_deletion
from tests.support.outside.postgres import Wire, postgres
from tests.support.restores.ledger import eventually
from tests.support.restores.tables import RESULT, database_of, finish, lost, records, renumber, rewrite, start_with
from tests.support.scenes.coordinator import Running, Worker, claim, make_folder, refusal, run_job


def alice_of(running):
    return running.caller("owner", "alice")


async def states(running):
    return {job.job_id: job.state for job in (await alice_of(running).jobs.List(pb.ListJobsRequest())).jobs}


async def settle(running):
    while await running.server.records.settle():
        pass


@pytest.mark.parametrize("database", ["older", "none"])
async def test_no_answer_about_a_job_changes(running, owner, alice, worker, database):
    cancelled, deleted, done = [await run_job(owner, alice) for _ in range(3)]
    older = database_of(running)
    await finish(worker, done)
    for job in (cancelled, deleted):
        await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job, why="consent was withdrawn"))
    await alice.jobs.Delete(job_deletion(running, owner, deleted))
    waiting = await run_job(owner, alice, b"later")

    async def answers():
        alice = alice_of(running)
        outcome = await alice.jobs.GetOutcome(pb.GetOutcomeRequest(job_id=done))
        jobs = [await alice.jobs.Get(pb.GetJobRequest(job_id=each)) for each in (done, cancelled)]
        return jobs, outcome.receipts, outcome.evidence, await alice.watch(cancelled), await states(running)

    before = await answers()
    await start_with(running, older if database == "older" else None)
    assert await answers() == before
    assert before[-1] == {done: "completed", cancelled: "cancelled", waiting: "ready"}
    assert await alice_of(running).download(done, "result") == RESULT
    worker = running.caller("worker", "w1")
    await finish(worker, waiting)
    assert (await states(running))[waiting] == "completed"
    assert await lost(running) == ""


async def test_an_ordinary_start_reads_no_record_and_one_of_each_job_stays(running, owner, alice, worker, monkeypatch):
    job = await run_job(owner, alice)
    await finish(worker, job)
    await settle(running)
    assert len(records(running, "job", job)) == 1
    get = Mock(side_effect=Objects.get)
    monkeypatch.setattr(Objects, "get", lambda *given: get(*given))
    await start_with(running, database_of(running))
    assert not [call for call in get.call_args_list if call.args[1].startswith("records/")]


async def test_nothing_is_acknowledged_that_the_store_lacks(running, owner, alice, monkeypatch):
    job = await run_job(owner, alice)
    cancel = pb.CancelJobRequest(job_id=job, why="no")
    with monkeypatch.context() as patch:
        patch.setattr(Objects, "put", Mock(side_effect=OSError("No space left on device")))
        assert (await refusal(alice.jobs.Cancel(cancel))).reason is Reason.STORAGE
    await alice.jobs.Cancel(cancel)
    await start_with(running, None)
    assert await states(running) == {job: "cancelled"}


@pytest.mark.parametrize("end", ["cancelled", "completed"])
async def test_a_job_that_has_ended_never_runs_although_the_store_hides_its_end(running, owner, alice, worker, end):
    job = await run_job(owner, alice)
    (ready,) = records(running, "job", job)
    content = ready.read_bytes()
    await (finish(worker, job) if end == "completed" else alice.jobs.Cancel(pb.CancelJobRequest(job_id=job, why="no")))
    await running.server.outbox._some()

    def hide():
        for each in records(running, "job", job):
            each.unlink()
        ready.write_bytes(content)

    await start_with(running, None, hide)
    worker = running.caller("worker", "w1")
    await claim(worker, job)
    evidence = Worker().evidence((await worker.workers.GetChallenge(pb.GetChallengeRequest())).window_statements)
    assert f"{end} in the ledger" in (await refusal(worker.release(job, evidence))).message
    assert await states(running) == {job: "cancelled" if end == "cancelled" else "failed"}


async def test_an_old_record_with_a_new_number_takes_no_end_back(running, owner, alice, worker):
    job = await run_job(owner, alice)
    (ready,) = records(running, "job", job)
    content = ready.read_bytes()
    await finish(worker, job)
    await start_with(running, database_of(running), lambda: renumber(ready, 5000).write_bytes(content))
    assert await states(running) == {job: "completed"}
    await settle(running)
    await start_with(running, None)
    assert await states(running) == {job: "completed"}


FORGERIES = {
    "owner": ("jobs", {"owner": "mallory"}),
    "manifest": ("jobs", {"manifest": b"{}"}),
    "opening": ("jobs", {"opening": b"{}"}),
    "statement": ("jobs", {"statement": Worker().statement("a" * 26)}),
    "state": ("jobs", {"state": "won"}),
    "type": ("jobs", {"attempts": "one"}),
    "other job": ("events", {"job_id": "a" * 26}),
    "same event twice": ("events", {"sequence": 2}),
    "path": ("artifacts", {"generation": "../../x"}),
}


async def test_a_false_record_is_named_and_counts_once_it_is_repaired(running, owner, alice, worker):
    jobs = {name: await run_job(owner, alice, b"x") for name in (*FORGERIES, "cut", "good")}
    await finish(worker, jobs["statement"])
    await settle(running)
    files = {name: records(running, "job", job)[-1] for name, job in jobs.items()}
    true = {file: file.read_bytes() for file in files.values()}

    def forge():
        for name, (table, columns) in FORGERIES.items():
            rewrite(files[name], table, **columns)
        files["cut"].write_bytes(true[files["cut"]][:-9])

    await start_with(running, None, forge)
    assert await states(running) == {jobs["good"]: "ready"}
    assert f"job {min(set(jobs.values()) - {jobs['good']})}: " in await lost(running)
    assert "and 6 more" in await lost(running)
    await start_with(running, database_of(running), lambda: [file.write_bytes(true[file]) for file in true])
    assert (await states(running)).keys() == set(jobs.values())
    assert await lost(running) == ""


async def test_an_empty_store_is_named_and_gets_the_records_again(running, owner, alice, worker):
    job = await run_job(owner, alice)
    await finish(worker, job)
    await settle(running)
    await start_with(running, database_of(running), lambda: shutil.rmtree(running.config.store_place))
    assert f"the store lacks the ciphertext of job {job}" in await lost(running)
    await settle(running)
    assert records(running, "job", job)


async def test_a_store_that_is_replaced_under_a_running_coordinator_is_noticed(running, owner, alice, worker, tmp_path):
    store = Path(running.config.store_place)
    deleted = await run_job(owner, alice)
    await settle(running)
    shutil.copytree(store, tmp_path / "copy")
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=deleted, why="no"))
    await alice.jobs.Delete(job_deletion(running, owner, deleted))
    done = await run_job(owner, alice)
    await finish(worker, done)
    await settle(running)
    await running.server.catching_up.look()
    shutil.rmtree(store)
    shutil.move(tmp_path / "copy", store)
    later = await run_job(owner, alice, b"later")
    await settle(running)

    assert f"the store lacks the ciphertext of job {done}" in await lost(running)
    await settle(running)
    assert len(records(running, "job", deleted)) == 1
    await start_with(running, None)
    assert await states(running) == {done: "completed", later: "ready"}


@pytest.mark.parametrize("per_folder", [1, 1000])
async def test_a_newer_store_that_is_put_back_late_brings_all_back(
    running, owner, alice, worker, tmp_path, monkeypatch, per_folder
):
    monkeypatch.setattr("keyquorum_runtime.blocks.records.PER_FOLDER", per_folder)
    monkeypatch.setattr("keyquorum_coordinator.rebuilding.differences.PER_FOLDER", per_folder)
    store = Path(running.config.store_place)
    early, missed = await run_job(owner, alice), await run_job(owner, alice)
    await finish(worker, early)
    await settle(running)
    backup = database_of(running)
    await finish(worker, missed)
    later = await run_job(owner, alice, b"later")
    await settle(running)

    await start_with(running, backup, lambda: shutil.move(store, tmp_path / "true"))
    assert f"the store lacks the ciphertext of job {early}" in await lost(running)
    meanwhile = [await run_job(owner, alice_of(running)) for _ in range(3)]
    await alice_of(running).jobs.Cancel(pb.CancelJobRequest(job_id=missed, why="it seems to wait"))
    await settle(running)
    await running.server.catching_up.look()

    put_back = partial(shutil.copytree, tmp_path / "true", store, dirs_exist_ok=True)
    await start_with(running, database_of(running), put_back)
    wanted = {early: "completed", missed: "completed"} | dict.fromkeys([later, *meanwhile], "ready")
    assert (await states(running), await lost(running)) == (wanted, "")
    assert await alice_of(running).download(missed, "result") == RESULT
    await settle(running)
    await start_with(running, None)
    assert await states(running) == wanted


async def test_what_an_earlier_release_changed_in_a_shared_database_gets_a_record(running, owner, alice):
    job = await run_job(owner, alice)
    await settle(running)
    await running.server.database.write(lambda session: session.execute(update(JobRow).values(state="cancelled")))
    await running.server.database.write(partial(note_first_start, "second"))
    await settle(running)
    await start_with(running, None)
    assert await states(running) == {job: "cancelled"}


async def test_the_jobs_of_an_earlier_release_get_records(running, owner, alice, worker):
    job = await run_job(owner, alice)
    await finish(worker, job)
    await running.server.database.write(lambda session: session.execute(delete(RecordRow)))
    await start_with(running, database_of(running), lambda: shutil.rmtree(f"{running.config.store_place}/records"))
    assert await lost(running) == ""
    await eventually(lambda: records(running, "job", job))
    await start_with(running, None)
    assert await alice_of(running).download(job, "result") == RESULT


async def test_jobs_wait_while_the_store_cannot_be_compared(running, owner, alice, monkeypatch):
    job = await run_job(owner, alice)
    monkeypatch.setattr("keyquorum_coordinator.rebuilding.catching_up._PATIENCE", 0.2)
    with monkeypatch.context() as patch:
        patch.setattr(Objects, "folders", Mock(side_effect=OSError("Connection refused")))
        running.server.database.server = "a replica"
        error = await refusal(alice.jobs.Get(pb.GetJobRequest(job_id=job)))
        assert (error.reason, "Connection refused" in error.actual) == (Reason.STORAGE, True)
        assert (
            "Connection refused"
            in (await alice.cluster.Status(pb.ClusterStatusRequest())).storage_problems["rebuilding"]
        )
    await running.server.catching_up.wait()
    assert await states(running) == {job: "ready"}


@pytest.mark.slow
async def test_a_replica_that_takes_over_loses_nothing(committee, owner, server, tmp_path):
    with postgres() as second, closing(Wire(server)) as wire:
        primary = server.database()
        with second.connect() as connection:
            connection.execute(f"CREATE DATABASE {primary.rpartition('/')[2]}")
        config = replace(make_folder(tmp_path / "coordinator", committee), database=wire.url(primary))
        running = await Running.again(config, committee)
        try:
            alice, worker = alice_of(running), running.caller("worker", "w1")
            cancelled, done = await run_job(owner, alice), await run_job(owner, alice)
            entries = list(databases.entries_of(config))
            rows = takewhile(lambda each: isinstance(each, RowEntry), entries[1:])
            databases.fill(
                replace(config, database=primary.replace(str(server.port), str(second.port))), entries[0], rows
            )
            await alice.jobs.Cancel(pb.CancelJobRequest(job_id=cancelled, why="no"))
            await finish(worker, done)
            later = await run_job(owner, alice)

            first = running.server.database.server
            wire.fail_over(server, second)
            await eventually(lambda: running.server.database.server != first)
            assert await states(running) == {cancelled: "cancelled", done: "completed", later: "ready"}
            assert await alice.download(done, "result") == RESULT
        finally:
            await running.stop()


async def test_the_owner_hears_that_a_job_is_lost(running, alice):
    job = "a" * 26
    assert "job list" in (await refusal(alice.jobs.Get(pb.GetJobRequest(job_id=job)))).next_step
    await running.server.database.write(partial(find_missing, [], [job], 1))
    error = await refusal(alice.jobs.Get(pb.GetJobRequest(job_id=job)))
    assert (error.reason, error.message) == (Reason.NOT_FOUND, "no such job: the coordinator has lost it")
    assert "Submit it again" in error.next_step
