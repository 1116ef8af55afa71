"""What one hostile rank can do to the others while the coordinator is honest."""

import asyncio
import hashlib

import pytest

from keyquorum.jobs.outcomes.logs import RanksLogReader
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.interim import seal_piece
from keyquorum_core.job.ranks import Card
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.integration.coordinator.test_coordinator_revocations import accept, entry, signed
from tests.integration.coordinator.test_gathering import ask, proceeds, ready
from tests.support.fakes.fake_ceremonies import start_committee
from tests.support.scenes.coordinator import Owner, Running, Worker, refusal


@pytest.fixture
async def running(tmp_path, monkeypatch):
    committee, _ = await start_committee()
    made = await Running.start(tmp_path / "coordinator", committee)
    monkeypatch.setattr(made.server.job_requests, "require_releasable", lambda envelope: asyncio.sleep(0))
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


@pytest.mark.parametrize("how", ["at work", "shares its name", "says it is done"])
async def test_a_revoked_rank_ends_the_attempt_although_it_renews_no_lease(running, how):
    """With a broken enclave, it can claim any lease. So only the coordinator can take it out of the network."""
    job, ranks = await released(running, ["w"] * 3 if how == "shares its name" else ["w0", "w1", "w2"])
    caller, own, keys = ranks[1]
    if how == "says it is done":
        await caller.workers.Complete(pb.CompleteRequest(job_id=job, seat=own.seat, statement=keys.statement(job)))
    state = await accept(running.caller("operator", "ops"), signed(running, 1, entry("worker", recipient(keys))))
    assert list(state.jobs) == [job]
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
