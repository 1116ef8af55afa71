"""What one hostile rank can do to the others while the coordinator is honest."""

import asyncio
import hashlib
import time

import pytest

from keyquorum.jobs.outcomes.logs import RanksLogReader
from keyquorum_coordinator.jobs.dispatching import gathering
from keyquorum_coordinator.jobs.dispatching.quarantine import entries, put_by_hand
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.live_artifacts import seal_piece
from keyquorum_core.job.ranks import Card
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.fakes.fake_ceremonies import start_committee
from tests.support.jobs.releases import ask, proceeds, ready
from tests.support.jobs.revocations import accept, entry, signed
from tests.support.scenes.coordinator import Owner, Running, Worker, refusal

pytestmark = pytest.mark.slow


@pytest.fixture
async def running(tmp_path):
    committee, _ = await start_committee()
    made = await Running.start(tmp_path / "coordinator", committee)
    yield made
    await made.stop()
    await committee.stop()


def recipient(keys):
    return hashlib.sha256(keys.recipient.public).hexdigest()


async def released(running, names):
    """A running job, and the caller, seat and keys of each rank."""
    job = await ready(Owner(), running.caller("owner", "alice"), len(names))
    callers = [running.caller("worker", name) for name in names]
    seats = await asyncio.gather(*(ask(each, job=job) for each in callers))
    ranks = sorted(zip(callers, seats, [Worker() for _ in names], strict=True), key=lambda each: each[1].rank)
    for caller, own, keys in ranks:
        card = Card(recipient(keys), bytes(32), "127.0.0.1:1").payload()
        await caller.workers.Meet(pb.MeetRequest(job_id=job, seat=own.seat, card=card))
    for caller, own, keys in ranks:
        statements = (await caller.workers.GetChallenge(pb.GetChallengeRequest())).window_statements
        await caller.release(job, keys.evidence(statements))
        assert await proceeds(caller, own)
    await running.server.job_requests.releases.written(job)
    return job, ranks


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["at work", "shares its name", "says it is done"])
async def test_a_revoked_rank_ends_the_attempt_although_it_renews_no_lease(running, how):
    """With a broken enclave, it can claim any lease. So only the coordinator can take it out of the network."""
    job, ranks = await released(running, ["w"] * 3 if how == "shares its name" else ["w0", "w1", "w2"])
    caller, own, keys = ranks[1]
    if how == "says it is done":
        await caller.workers.Complete(pb.CompleteRequest(job_id=job, seat=own.seat, statement=keys.statement(job)))
    stopped = await accept(running, signed(running, 1, entry("worker", recipient(keys))))
    assert stopped == [job]
    assert (await refusal(caller.workers.Meet(pb.MeetRequest(job_id=job, seat=own.seat)))).reason is Reason.ROLE
    assert not await proceeds(*ranks[0][:2])


async def test_a_rank_can_spoil_the_live_log_of_another(running):
    """A stated limit: the coordinator does not know whose piece it stores."""
    job, ((first, _, keys), (second, _, _)) = await released(running, ["w0", "w1"])
    key, signer = bytes(range(32)), keys.identity.public.fingerprint
    junk = pb.LogPiece(signer=signer, offset=1 << 40, content=b"junk")
    honest = pb.LogPiece(signer=signer, content=seal_piece(key, job, signer, 0, b"[rank 0] text\n"))
    await second.workers.AppendLog(pb.AppendLogRequest(job_id=job, piece=junk))
    await first.workers.AppendLog(pb.AppendLogRequest(job_id=job, piece=honest))
    page = await running.caller("owner", "alice").jobs.ReadLog(pb.ReadLogRequest(job_id=job))
    assert list(page.pieces) == [junk]
    with pytest.raises(RefusedError, match="the live log is invalid"):
        RanksLogReader(job).take(key, junk)


@pytest.mark.parametrize("state", ["ready", "held", "cancelled"])
async def test_a_worker_without_a_seat_gets_no_documents_of_the_job(running, state):
    alice = running.caller("owner", "alice")
    job = await ready(Owner(), alice, 2)
    if state == "held":
        await asyncio.gather(*(ask(running.caller("worker", name), job=job) for name in ("w0", "w1")))
    if state == "cancelled":
        await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    answer = await running.caller("worker", "other").workers.Complete(pb.CompleteRequest(job_id=job))
    assert {field.name for field, _ in answer.ListFields()} == {"job_id", "state"}


@pytest.mark.parametrize("how", ["no seat", "earlier seat"])
async def test_only_the_first_rank_reports_the_state_of_the_job(running, monkeypatch, how):
    """Another worker with its name could use up the job's attempts, or make a cancellation discard the output."""
    alice, worker = running.caller("owner", "alice"), running.caller("worker", "w")
    ranks = running.server.job_requests.ranks
    job, seated = await ready(Owner(), alice, 2), ranks.seated

    async def attempt():
        return min(await asyncio.gather(ask(worker, job=job), ask(worker, job=job)), key=lambda each: each.rank)

    async def overtaken(*arguments):
        found = await seated(*arguments)
        monkeypatch.setattr(ranks, "seated", seated)
        await proceeds(worker, first, "returned")
        await attempt()
        return found

    first = await attempt()
    if how == "earlier seat":
        monkeypatch.setattr(ranks, "seated", overtaken)
    seat = first.seat if how == "earlier seat" else ""
    answer = await worker.workers.Report(pb.ReportRequest(job_id=job, state="running", seat=seat, draining=True))
    assert (await alice.jobs.Get(pb.GetJobRequest(job_id=job))).state == "attesting"
    assert not answer.proceed
    assert running.server.job_requests.dispatcher.workers.hear("w").draining


@pytest.mark.quick
async def test_an_offer_ends_with_the_quarantine_of_its_worker(running, monkeypatch):
    """Custodians do not know of an operator's quarantine, so they would give this rank the keys."""
    monkeypatch.setattr(gathering, "_OFFER_SECONDS", 600)
    alice, bad, good = running.caller("owner", "alice"), running.caller("worker", "bad"), running.caller("worker", "w")
    job = await ready(Owner(), alice, 2)
    await refusal(ask(bad, 0, job))
    await running.server.database.write(lambda session: put_by_hand(session, "bad", "stolen", int(time.time())))
    answers = [await asyncio.gather(each, return_exceptions=True) for each in (ask(good, 0, job), ask(bad, 0))]
    assert [each for (each,) in answers if isinstance(each, pb.Job)] == []
    assert (await alice.jobs.Get(pb.GetJobRequest(job_id=job))).state == "ready"


async def test_a_name_gets_one_quarantine_for_all_of_its_revoked_ranks(running):
    job, ranks = await released(running, ["w"] * 3)
    revoked = [entry("worker", recipient(keys)) for _, _, keys in ranks]
    assert await accept(running, signed(running, 1, *revoked)) == [job]
    assert len(await running.server.database.read(entries)) == 1


async def test_a_repeated_report_needs_the_seat_too(running):
    job, ((worker, first, _), _) = await released(running, ["w"] * 2)
    assert not (await worker.workers.Report(pb.ReportRequest(job_id=job, state="running"))).proceed
    assert await proceeds(worker, first)
