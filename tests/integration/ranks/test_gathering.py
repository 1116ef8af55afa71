"""The ranks of a job start together or not at all, and leave together."""

import asyncio
import hashlib
import time

import pytest

from keyquorum_coordinator.jobs.dispatching import dispatch, gathering
from keyquorum_coordinator.jobs.dispatching.queue import Queued
from keyquorum_coordinator.jobs.stored import row_updates
from keyquorum_coordinator.jobs.stored.row_updates import take_all
from keyquorum_coordinator.jobs.stored.states import MAX_ATTEMPTS
from keyquorum_coordinator.jobs.stored.uploads import parts_of
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.ranks import Card
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import to_status
from tests.support.jobs.releases import ask, proceeds, ready
from tests.support.scenes.coordinator import Running, refusal

pytestmark = pytest.mark.slow


@pytest.fixture
async def running(tmp_path, committee):
    """A coordinator whose clock a test can put forward."""
    ahead = [0]
    running = await Running.start(tmp_path / "coordinator", committee, clock=lambda: time.time() + ahead[0])
    running.ahead = ahead
    yield running
    await running.stop()


def workers(running, count, first=0):
    return [running.caller("worker", f"w{first + n}") for n in range(count)]


async def state(alice, job):
    return await alice.jobs.Get(pb.GetJobRequest(job_id=job))


async def started(running, owner, alice, nodes=2):
    job, machines = await ready(owner, alice, nodes), workers(running, nodes)
    ranks = sorted(zip(machines, await asyncio.gather(*map(ask, machines)), strict=True), key=lambda each: each[1].rank)
    assert [(each.job_id, each.rank) for _, each in ranks] == [(job, rank) for rank in range(nodes)]
    assert await proceeds(*ranks[0])
    return job, ranks


async def test_too_few_workers_get_no_rank_and_stay_free_for_other_jobs(running, owner, alice):
    large, (first, second, old) = await ready(owner, alice, 3, priority=1), workers(running, 3)
    errors = await asyncio.gather(refusal(ask(first, 1)), refusal(ask(second, 1)), refusal(ask(old, 1, features=())))
    assert {each.reason for each in errors} == {Reason.NOT_FOUND}
    assert (await state(alice, large)).waits_for == "3 free workers at the same time: 2 of 3 can run it"
    small = await ready(owner, alice, 1)
    assert (await ask(first)).job_id == small


async def test_small_jobs_do_not_starve_a_job_on_several_machines(running, owner, alice):
    busy, (first, second) = await ready(owner, alice, 1), workers(running, 2)
    await ask(first)
    large, _ = await ready(owner, alice, 2, priority=1), await ready(owner, alice, 1)
    assert (await refusal(ask(second, 0))).reason is Reason.NOT_FOUND
    waiting = asyncio.ensure_future(ask(second))
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=busy))
    assert {each.job_id for each in await asyncio.gather(waiting, ask(first))} == {large}


async def test_two_jobs_at_two_coordinators_do_not_block_each_other(running, committee, owner, alice):
    jobs = {await ready(owner, alice, 2), await ready(owner, alice, 2)}
    requests = running.server.job_requests
    dispatchers = [
        requests.dispatcher,
        type(requests.dispatcher)(requests.jobs, requests.fanout.quorum, asyncio.Event()),
    ]
    machine = type(requests.dispatcher.workers.hear("w0").machine)(features=frozenset({"nodes"}))
    ran = set()
    for _ in jobs:  # each coordinator has one worker, and only both together can run a job
        got = await asyncio.gather(*(each.claim(f"w{n}", machine, 60) for n, each in enumerate(dispatchers)))
        assert (got[0].job_id, {each.rank for each in got}) == (got[1].job_id, {0, 1})
        ran.add(got[0].job_id)
        await alice.jobs.Cancel(pb.CancelJobRequest(job_id=got[0].job_id))
    assert ran == jobs


async def test_a_worker_for_one_job_can_share_its_name_with_a_worker_of_the_queue(running, owner, alice, worker):
    job = await ready(owner, alice, 2)
    from_queue = asyncio.ensure_future(ask(worker, 10))
    named = await ask(worker, job=job)
    assert (named.rank, (await from_queue).rank) == (0, 1)
    assert await proceeds(worker, named)


async def test_a_worker_of_the_queue_leaves_others_with_its_name_their_ranks(running, owner, alice, worker):
    job = await ready(owner, alice, 2)
    ranks = await asyncio.gather(ask(worker, job=job), ask(worker, job=job))
    assert (await refusal(ask(worker, 0))).reason is Reason.NOT_FOUND
    assert [await proceeds(worker, rank) for rank in ranks] == [True, True]


async def test_workers_for_one_job_can_share_a_name_and_a_spare_replaces_a_lost_one(running, owner, alice, worker):
    job = await ready(owner, alice, 2)
    assert (await refusal(ask(worker, 0, job))).details["nodes"] == "2"
    running.ahead[0] += 10  # that worker is gone, and its offer ends
    first, lost = sorted(await asyncio.gather(ask(worker, job=job), ask(worker, job=job)), key=lambda each: each.rank)
    spare = asyncio.ensure_future(ask(worker, job=job))
    running.ahead[0] += 16
    assert await proceeds(worker, first)
    running.ahead[0] += 16
    await running.server.jobs.sweep()
    assert not await proceeds(worker, first)
    again = await asyncio.gather(spare, ask(worker, job=job))
    assert {each.rank for each in again} == {0, 1}
    assert not await proceeds(worker, lost)
    meeting = worker.workers.Meet(pb.MeetRequest(job_id=job, seat=lost.seat))
    assert (await refusal(meeting)).reason is Reason.ROLE


@pytest.mark.sampled(2)
@pytest.mark.parametrize("how", ["error", "restart", "stopped", "quarantine"])
async def test_all_ranks_lose_the_job_with_one_of_them(running, owner, alice, how):
    job, (*others, (last, its)) = await started(running, owner, alice, 3)
    full = UnavailableError(Reason.STORAGE, "no space left")
    if how == "error":
        await last.workers.Complete(pb.CompleteRequest(job_id=job, seat=its.seat, error=to_status(full)))
    elif how == "restart":
        await refusal(ask(last, 0))
    elif how == "stopped":
        await proceeds(last, its, "returned")
    else:
        await running.server.database.write(lambda session: take_all(session, its.worker, full, int(time.time())))
    assert (await state(alice, job)).state == "ready"
    assert [await proceeds(*each) for each in others] == [False, False]


async def test_the_ranks_keep_their_places_when_the_coordinator_restarts(running, committee, owner, alice):
    job, ranks = await started(running, owner, alice)
    card = Card("ab" * 32, bytes(32), "127.0.0.1:1").payload()
    await ranks[1][0].workers.Meet(pb.MeetRequest(job_id=job, seat=ranks[1][1].seat, card=card, notes=[b"2"], number=2))
    await ranks[1][0].workers.Meet(pb.MeetRequest(job_id=job, seat=ranks[1][1].seat, notes=[b"late"], number=1))
    await running.stop()
    again = await Running.again(running.config, committee)
    running.server, running.callers = again.server, again.callers
    first = again.caller("worker", ranks[0][1].worker)
    said = await first.workers.Meet(pb.MeetRequest(job_id=job, seat=ranks[0][1].seat, wants_cards=True))
    assert [(each.card, each.notes) for each in said.ranks] == [(b"", []), (card, [b"2"])]


async def test_only_a_rank_reaches_what_the_ranks_store(running, owner, alice):
    job, (_, (second, its)) = await started(running, owner, alice)
    await second.upload(job, "part-1", b"output", seat=its.seat)
    stranger, request = running.caller("worker", "other"), pb.MeetRequest(job_id=job, seat=its.seat)
    refused = [
        stranger.workers.Meet(request),
        alice.workers.Meet(request),
        stranger.upload(job, "part-1", b"mine", seat=its.seat),
        second.upload(job, "part-2", b"no such rank", seat=its.seat),
        alice.artifacts.Download(pb.DownloadRequest(job_id=job, kind="part-1")).read(),
    ]
    assert [(await refusal(each)).reason for each in refused] == [Reason.ROLE] * 5


@pytest.mark.quick
@pytest.mark.parametrize("kind", ["part-1", "log-1"])
async def test_the_owner_of_a_job_does_not_learn_the_size_of_a_part(running, owner, alice, kind):
    """A job could put granted data into that size, and so pass a grant's limits and its review."""
    job, ((first, _), (second, its)) = await started(running, owner, alice)
    await second.upload(job, kind, bytes(42), seat=its.seat)
    assert (await first.stat(job, kind)).size == 42
    assert (await refusal(alice.stat(job, kind))).reason is Reason.ROLE
    assert (await alice.stat(job, "bundle")).size == 1


async def test_jobs_that_cannot_start_do_not_use_up_the_offers(running, owner, alice, monkeypatch):
    """Free workers would be kept for the last job, and never be offered to it."""
    monkeypatch.setattr(gathering, "_MOST_JOBS", 2)
    for _ in range(2):
        await ready(owner, alice, 64, priority=1)
    job = await ready(owner, alice, 2)
    assert {each.job_id for each in await asyncio.gather(*(ask(each) for each in workers(running, 2)))} == {job}


def test_one_owner_does_not_fill_an_offer():
    """No worker is kept for a job that needs those of several coordinators, so it can be anywhere in the list."""
    owners = ["mallory"] * 300 + ["bob"] + ["mallory"] * 300
    named = gathering._within_limit([Queued(0, 0, f"{each}-{n}", each, None) for n, each in enumerate(owners)])
    assert len(named) == 256
    assert {"mallory-0", "bob-300", "mallory-600"} <= set(named)


async def lose_a_rank(running, job, alice, attempt, parts, how):
    """Run an attempt that stores these parts of a checkpoint. Returns the job's state afterwards."""
    machines = workers(running, 2, first=2 * attempt)
    ranks = sorted(zip(machines, await asyncio.gather(*map(ask, machines)), strict=True), key=lambda each: each[1].rank)
    first, its = ranks[0]
    assert await proceeds(first, its)
    running.ahead[0] += 2
    for (worker, own), kind in zip(ranks, parts, strict=False):
        await worker.upload(job, kind, b"part", seat=own.seat)
    if how == "silence":
        running.ahead[0] += 31
        await running.server.jobs.sweep()
    else:  # the rank that is left notices the loss before the coordinator does
        cut = to_status(UnavailableError(Reason.UNAVAILABLE, "the network of the ranks is broken"))
        await first.workers.Complete(pb.CompleteRequest(job_id=job, seat=its.seat, error=cut))
    return (await state(alice, job)).state


@pytest.mark.sampled(2)
@pytest.mark.parametrize("how", ["silence", "broken link"])
@pytest.mark.parametrize(("parts", "last"), [(("ckpt-a", "ckpt-a1"), "ready"), (("ckpt-a",), "failed")])
async def test_attempts_count_from_the_last_checkpoint_of_all_ranks(running, owner, alice, parts, last, how):
    job = await ready(owner, alice, 2)
    states = [await lose_a_rank(running, job, alice, attempt, parts, how) for attempt in range(MAX_ATTEMPTS)]
    assert states == ["ready"] * (MAX_ATTEMPTS - 1) + [last]


async def attempt_under_one_name(worker, job):
    ranks = sorted(await asyncio.gather(ask(worker, job=job), ask(worker, job=job)), key=lambda each: each.rank)
    assert await proceeds(worker, ranks[0])
    return ranks


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("rank", "kind"), [(0, "result"), (0, "ckpt-a"), (1, "part-1"), (1, "ckpt-a1")])
async def test_only_the_present_rank_writes_its_artifact(running, owner, alice, worker, rank, kind):
    job = await ready(owner, alice, 2)
    old = await attempt_under_one_name(worker, job)
    await proceeds(worker, old[0], "returned")
    new = await attempt_under_one_name(worker, job)
    await worker.upload(job, kind, b"its own", seat=new[rank].seat)
    for seat in (old[rank].seat, new[1 - rank].seat, ""):
        assert (await refusal(worker.upload(job, kind, b"other", seat=seat))).reason is Reason.ROLE
        blocks = pb.PlaceBlocksRequest(job_id=job, kind=kind, size=5, seat=seat)
        assert (await refusal(worker.artifacts.Place(blocks))).reason is Reason.ROLE
    assert (await worker.stat(job, kind)).sha256 == hashlib.sha256(b"its own").digest()


async def test_an_upload_does_not_outlast_its_attempt(running, owner, alice, worker):
    job = await ready(owner, alice, 2)
    _, old = await attempt_under_one_name(worker, job)
    call = worker.artifacts.Upload()
    await call.write(pb.UploadChunk(start=pb.UploadStart(job_id=job, kind="part-1", seat=old.seat)))
    async with asyncio.timeout(60):
        while not await running.server.database.read(lambda session: parts_of(session, job, "part-1")[0]):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await proceeds(worker, old, "returned")
    await attempt_under_one_name(worker, job)
    await call.write(pb.UploadChunk(finish=pb.UploadFinish(size=0, sha256=hashlib.sha256().digest())))
    await call.done_writing()
    assert (await refusal(call)).reason is Reason.ROLE
    assert not (await worker.stat(job, "part-1")).complete


def gives_up(worker, rank):
    error = to_status(UnavailableError(Reason.UNAVAILABLE, "it cannot go on"))
    return worker.workers.Complete(pb.CompleteRequest(job_id=rank.job_id, seat=rank.seat, error=error))


async def test_the_error_of_a_rank_counts_in_each_attempt(running, owner, alice):
    """Only the same seat makes it a repetition. Otherwise the other ranks would wait for one that has left."""
    job, machines = await ready(owner, alice, 2), workers(running, 2)
    for _ in range(2):
        _, last = await asyncio.gather(*(ask(each, job=job) for each in machines))
        assert last.rank == 1
        assert [(await gives_up(machines[1], last)).state for _ in range(2)] == ["ready"] * 2


@pytest.mark.sampled(2)
@pytest.mark.parametrize("how", ["error", "stopped", "failure"])
async def test_a_slow_call_of_an_earlier_rank_does_not_end_the_next_attempt(
    running, owner, alice, worker, monkeypatch, how
):
    job, requests = await ready(owner, alice, 2), running.server.job_requests
    first, slow = await attempt_under_one_name(worker, job)
    seated, new = requests.ranks.seated, []

    async def overtaken(*arguments):
        found = await seated(*arguments)
        monkeypatch.setattr(requests.ranks, "seated", seated)
        await proceeds(worker, first, "returned")
        new.extend(await attempt_under_one_name(worker, job))
        return found

    monkeypatch.setattr(requests.ranks, "seated", overtaken)
    if how == "failure":
        monkeypatch.setattr(dispatch, "cause_of", lambda error, *_, **__: (dispatch.Cause.JOB, error))
        assert (await refusal(gives_up(worker, slow))).reason is Reason.ROLE
    else:
        await (gives_up(worker, slow) if how == "error" else proceeds(worker, slow, "returned"))
    assert [await proceeds(worker, each) for each in new] == [True, True]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["silence", "broken link"])
@pytest.mark.parametrize(("day", "last"), [(86400, "failed"), (1, "ready")])
async def test_a_job_that_saves_a_checkpoint_and_always_fails_ends(running, owner, alice, day, last, how, monkeypatch):
    """Losses that are far apart are preemptions."""
    monkeypatch.setattr(row_updates, "MAX_CREDITS", 2)
    monkeypatch.setattr(row_updates, "_DAY", day)
    job, parts = await ready(owner, alice, 2), ("ckpt-a", "ckpt-a1")
    states = [await lose_a_rank(running, job, alice, attempt, parts, how) for attempt in range(1 + MAX_ATTEMPTS)]
    assert states == ["ready"] * MAX_ATTEMPTS + [last]
