"""Tests dispatch: a job goes to a worker that can run it, and only that worker is woken."""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest
from sqlalchemy import select, update

from keyquorum_coordinator.jobs.stored import heartbeats
from keyquorum_coordinator.storage.database import JobRow
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Resources
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status, to_status
from tests.support.fakes.fake_custodian import FakeCommittee
from tests.support.scenes.coordinator import Caller, Owner, Running, Worker, claim, refusal, run_job, submit

pytestmark = pytest.mark.slow


async def give_up(worker: Caller, job: str, error: KeyquorumError) -> str:
    """Report an error instead of a result. Returns the job's state afterwards."""
    request = pb.CompleteRequest(job_id=job, error=to_status(error))
    return (await worker.workers.Complete(request)).state


async def waits_for(alice: Caller, job: str) -> str:
    return (await alice.jobs.Get(pb.GetJobRequest(job_id=job))).waits_for


@pytest.mark.quick
async def test_a_job_waits_for_its_start_and_holds_up_no_other(running, owner, alice):
    start, dispatcher = int(time.time()) + 600, running.server.job_requests.dispatcher
    later = await run_job(owner, alice, not_before=start, not_after=start + 600)
    sooner = await run_job(owner, alice)
    assert (await dispatcher.claim("w1", None, 0)).job_id == sooner
    assert await dispatcher.claim("w2", None, 0) is None
    assert (await waits_for(alice, later)).startswith("its start at ")
    assert (await refusal(claim(running.caller("worker", "w3"), later))).reason is Reason.NOT_YET_VALID
    for now in (start - 60, start + 30):  # the alert for waiting jobs reads these ages
        dispatcher._clock = lambda now=now: now
        assert [age for ages in (await dispatcher.backlog()).values() for age in ages] == [0]
    assert (await dispatcher.claim("w2", None, 5)).job_id == later


async def test_one_ready_job_wakes_one_of_many_workers(running: Running, owner: Owner, alice: Caller) -> None:
    worker = running.caller("worker", "w1")
    waiting = [
        asyncio.create_task(running.server.job_requests.dispatcher.claim(f"idle-{n}", None, 30)) for n in range(200)
    ]
    async with asyncio.timeout(20):
        while len(running.server.job_requests.dispatcher._waiting) < 200:  # noqa: ASYNC110 - it has no event for that
            await asyncio.sleep(0.01)
    writes = 0
    write = running.server.database.run_write

    def counted(work):
        nonlocal writes
        writes += 1
        return write(work)

    running.server.database.run_write = counted
    job = await run_job(owner, alice)
    done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    assert [task.result().job_id for task in done] == [job]
    assert writes < 40  # of the job, the ledger and one claim
    assert (await refusal(claim(worker, job))).reason is Reason.STATE
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


@pytest.fixture
async def limited(tmp_path: Path, committee: FakeCommittee, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("keyquorum_coordinator.server.listener._MAX_CALLS", 2)
    running = await Running.start(tmp_path / "limited", committee)
    yield running
    await running.stop()


async def test_waiting_workers_lock_nobody_out(limited: Running, owner: Owner) -> None:
    alice, worker = limited.caller("owner", "alice"), limited.caller("worker", "w1")
    job = await submit(alice, owner)
    calls = [worker.workers.Claim(pb.ClaimRequest(wait_seconds=30)) for _ in range(10)]
    async with asyncio.timeout(20):
        while len(limited.server.job_requests.dispatcher._waiting.get("w1", ())) < 10:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.01)
    assert not await worker.report(job, "running")
    assert len((await alice.jobs.List(pb.ListJobsRequest())).jobs) == 1
    uploads = [alice.artifacts.Upload() for _ in range(3)]  # they send nothing, so two keep their places
    ends = [asyncio.create_task(call.code()) for call in uploads]
    await asyncio.wait(ends, timeout=20, return_when=asyncio.FIRST_COMPLETED)
    assert (await refusal(alice.jobs.List(pb.ListJobsRequest()))).reason is Reason.QUOTA
    bob = limited.caller("operator", "bob")  # another role has places of its own
    assert (await bob.cluster.Status(pb.ClusterStatusRequest())).worker_counts == {"waiting": 1}
    for call in (*calls, *uploads):
        call.cancel()
    await asyncio.wait(ends)


async def test_a_job_goes_to_the_next_worker_if_the_first_has_left(
    running: Running, owner: Owner, alice: Caller, worker: Caller
) -> None:
    job = await run_job(owner, alice)
    dispatcher = running.server.job_requests.dispatcher
    hand_over = running.server.jobs.hand_over

    async def slow(chosen):
        handed = await hand_over(chosen)
        gone.cancel()  # while the transaction runs
        await asyncio.gather(gone, return_exceptions=True)
        return handed

    running.server.jobs.hand_over = slow
    gone = asyncio.create_task(dispatcher.claim("gone", None, 30))
    await asyncio.gather(gone, return_exceptions=True)
    running.server.jobs.hand_over = hand_over
    claimed = await claim(worker, wait=10)
    assert (claimed.job_id, claimed.worker) == (job, "w1")
    assert (await running.server.jobs.get(job)).attempts == 1


async def test_a_worker_with_a_fault_passes_the_job_on_and_is_named(
    running: Running, owner: Owner, alice: Caller, worker: Caller
) -> None:
    job = await run_job(owner, alice)
    assert (await claim(worker)).job_id == job
    for _ in range(2):  # the answer can get lost
        assert await give_up(worker, job, UnavailableError(Reason.STORAGE, "no space left")) == "ready"
    assert "w1: it gets no jobs at present: STORAGE: no space left" in await waits_for(alice, job)
    status = await alice.cluster.Status(pb.ClusterStatusRequest())
    (shown,) = status.workers
    assert (shown.name, shown.state, from_status(shown.error).reason) == ("w1", "paused", Reason.STORAGE)
    assert shown.again_at > time.time()
    assert (await refusal(claim(worker))).reason is Reason.NOT_FOUND
    other = running.caller("worker", "w2")
    assert (await claim(other)).job_id == job
    assert (await running.server.jobs.get(job)).attempts == 1
    events = await running.server.jobs.events(job, 0)
    assert [event.error.reason for event in events if event.error] == [Reason.STORAGE]


@pytest.mark.parametrize(
    ("refusal_", "state", "text"),
    [
        (
            RefusedError(Reason.REGION, "elsewhere", actual="us", details={"check": "recipient"}),
            "ready",
            "REGION: elsewhere",
        ),
        (RefusedError(Reason.MEASUREMENT, "unknown", details={"check": "recipient"}), "ready", "MEASUREMENT"),
        (RefusedError(Reason.POLICY, "not here", details={"check": "policy"}), "ready", "POLICY: not here"),
        (RefusedError(Reason.QUOTA, "enough", details={"check": "quota"}), "ready", "the custodians: QUOTA"),
        (RefusedError(Reason.KEY_STATE, "destroyed", details={"check": "key"}), "failed", ""),
    ],
)
async def test_custodians_refusals_say_who_is_the_reason(
    running: Running, committee: FakeCommittee, owner: Owner, alice: Caller, worker: Caller, refusal_, state, text
) -> None:
    job = await run_job(owner, alice)
    await claim(worker)
    for custodian in committee.custodians.values():
        custodian.behaviour.refusal = refusal_
    statements = (await worker.workers.GetChallenge(pb.GetChallengeRequest())).window_statements
    with contextlib.suppress(grpc.aio.AioRpcError):
        await worker.release(job, Worker().evidence(statements))
    assert await give_up(worker, job, UnavailableError(Reason.NO_QUORUM, "no quorum gave the key")) == state
    assert text in await waits_for(alice, job)


async def test_a_job_waits_for_a_worker_that_can_run_it(running: Running, owner: Owner, alice: Caller) -> None:
    small, big = running.caller("worker", "small"), running.caller("worker", "big")
    job = await run_job(owner, alice, resources=Resources(1, 256, 4, 60, 16))
    assert "none is connected" in await waits_for(alice, job)

    async def ask(worker: Caller, gpus: int) -> str:
        machine = pb.Machine(gpus=gpus, evidence_types=["sev-snp"])
        return (await worker.workers.Claim(pb.ClaimRequest(machine=machine))).job.job_id

    assert (await refusal(ask(small, 1))).reason is Reason.NOT_FOUND
    assert "small: it has 1 GPUs, and the job needs 4" in await waits_for(alice, job)
    assert await ask(big, 8) == job


async def test_a_stopped_worker_s_job_goes_on_elsewhere(
    running: Running, owner: Owner, alice: Caller, worker: Caller
) -> None:
    job = await run_job(owner, alice)
    await claim(worker)
    request = pb.ReportRequest(job_id=job, state="running", draining=True)
    assert (await worker.workers.Report(request)).proceed
    status = await alice.cluster.Status(pb.ClusterStatusRequest())
    assert [(each.name, each.state, each.job_id) for each in status.workers] == [("w1", "draining", job)]
    assert not await worker.report(job, "returned")
    assert (await claim(running.caller("worker", "w2"))).job_id == job
    assert (await running.server.jobs.get(job)).attempts == 1


async def test_a_worker_gets_a_newer_roster_before_its_job(
    running: Running, owner: Owner, alice: Caller, worker: Caller
) -> None:
    job = await run_job(owner, alice)
    running.server.fanout.roster = replace(running.server.fanout.roster, version=2, previous="0" * 64)
    answer = await worker.workers.Claim(pb.ClaimRequest(roster_version=1))
    assert (answer.roster, answer.job.job_id) == (running.server.job_requests.roster_envelope, "")
    for known in (0, 2):  # release 0.1 does not say which it has
        answer = await worker.workers.Claim(pb.ClaimRequest(roster_version=known))
        assert (answer.roster, answer.job.job_id) == (b"", job)


async def test_repeated_reports_share_a_transaction_and_still_bring_every_change(
    running: Running, owner: Owner, alice: Caller, worker: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs, store = [await run_job(owner, alice) for _ in range(4)], running.server.jobs
    for job in jobs:
        await claim(worker, job)
        assert not await store.repeats(job, "w1", "attesting", "", True)
        assert await store.report(job, "w1", "attesting", "", True)
        assert await store.report(job, "w1", "running", "", True)
    batches, write = [], heartbeats._store
    monkeypatch.setattr(heartbeats, "_store", lambda beats, *more: batches.append(len(beats)) or write(beats, *more))
    await store.database.write(
        lambda session: session.execute(update(JobRow).values(heartbeat_at=int(time.time()) - 5))
    )
    before = int(time.time())
    assert all(await asyncio.gather(*(store.repeats(job, "w1", "running", "", True) for job in jobs)))
    assert batches == [4]
    stored = await store.database.read(lambda session: session.scalars(select(JobRow.heartbeat_at)).all())
    assert min(stored) >= before, "other coordinators see the sign of life"
    assert not await store.repeats(jobs[0], "w2", "running", "", True)
    assert not await store.repeats(jobs[0], "w1", "running", "step 2", True)

    await store.cancel(jobs[1], "enough")
    await store.give_back(jobs[2], "w1", "taken away")
    answers = [
        await worker.workers.Report(pb.ReportRequest(job_id=job, state="running", keeps_output=True))
        for job in jobs[:3]
    ]
    assert [(each.proceed, each.cancelled) for each in answers] == [(True, False), (True, True), (False, False)]


async def test_a_large_fleet_is_asked_to_report_less_often_but_in_time(running, owner, alice, worker):
    job, store = await run_job(owner, alice), running.server.jobs
    await claim(worker, job)
    pauses = []
    for busy in (1, 4000, 100_000):
        for number in range(busy):
            store.touch(f"job-{number}", "other")
        pauses.append((await worker.workers.Report(pb.ReportRequest(job_id=job, state="attesting"))).pause_seconds)
    half = running.config.worker_timeout // 2
    assert pauses == [0, min(10, half), half]
