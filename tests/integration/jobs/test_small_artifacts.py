"""Tests what travels inside Commit, Claim, Complete and GetOutcome: it gets the checks of a call of its own."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from keyquorum_coordinator.api.requests import jobs as job_requests
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.ledger.outbox import request_id
from keyquorum_coordinator.storage.database import QuarantineRow
from keyquorum_core.entries.types import JobSubmitted
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import SMALL_BYTES
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.fakes.fake_ceremonies import start_committee
from tests.support.jobs.artifacts import OUTPUT, Scene, commit_while_a_worker_waits
from tests.support.scenes.coordinator import Running, claim, make_folder, refusal, submit

pytestmark = pytest.mark.slow


@pytest.fixture
async def committee():
    made, _ = await start_committee()
    yield made
    await made.stop()


@pytest.fixture
async def scene(running):
    return Scene(running)


async def test_a_bundle_comes_with_the_opening_and_goes_with_the_job(scene):
    job = scene.job = await submit(scene.alice, scene.owner)
    await scene.alice.upload(job, "bundle", b"an earlier attempt")
    large = bytes(SMALL_BYTES + 1)
    for signed, sent, reason in ((b"bundle", b"another", Reason.DIGEST), (large, large, Reason.TOO_LARGE)):
        wrong = pb.CommitRequest(job_id=job, opening=scene.owner.opening(job, signed), bundle=sent)
        assert (await refusal(scene.alice.jobs.Commit(wrong))).reason is reason
    request = pb.CommitRequest(job_id=job, opening=scene.owner.opening(job, b"bundle"), bundle=b"bundle")
    assert (await refusal(scene.running.caller("owner", "bob").jobs.Commit(request))).reason is Reason.NOT_FOUND
    answers = await asyncio.gather(*(scene.alice.jobs.Commit(request) for _ in range(2)))
    assert [each.state for each in answers] == ["ready"] * 2

    second = pb.CommitRequest(job_id=job, opening=scene.owner.opening(job, b"second"), bundle=b"second")
    assert (await refusal(scene.alice.jobs.Commit(second))).reason is Reason.EXISTS
    assert len(scene.objects("bundle")) == 1
    worker = scene.teller.caller
    challenge = await worker.workers.GetChallenge(pb.GetChallengeRequest())
    claimed = await claim(worker, job)
    assert claimed.bundle == await worker.download(job, "bundle") == b"bundle"
    assert len(claimed.window_statements) == len(challenge.window_statements)


async def test_a_caller_that_hangs_up_leaves_no_object_without_a_record(scene, monkeypatch):
    job = scene.job = await submit(scene.alice, scene.owner)
    await scene.alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    requests, store = scene.running.server.job_requests, scene.running.server.artifacts
    put, delete, commit = store.put, store.delete, requests.commit
    stored, hung_up, deleted = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def slow_put(path, data):
        await put(path, data)
        stored.set()
        await hung_up.wait()

    async def watched_delete(path):
        await delete(path)
        deleted.set()

    async def watched_commit(*arguments):
        try:
            return await commit(*arguments)
        finally:
            hung_up.set()

    monkeypatch.setattr(store, "put", slow_put)
    monkeypatch.setattr(store, "delete", watched_delete)
    monkeypatch.setattr(requests, "commit", watched_commit)
    call = scene.alice.jobs.Commit(pb.CommitRequest(job_id=job, opening=scene.owner.opening(job, b"b"), bundle=b"b"))
    async with asyncio.timeout(60):
        await stored.wait()
        call.cancel()
        await deleted.wait()
    assert not scene.objects("bundle")


async def test_one_call_ends_a_job_and_one_returns_all_of_it(scene):
    request = await scene.until_the_end()
    report = pb.ReportRequest(job_id=scene.job, state="running", passed=["attesting", "downloading"])
    assert (await scene.teller.caller.workers.Report(report)).proceed
    request.passed.append("uploading")
    for _ in range(2):
        assert (await scene.teller.caller.workers.Complete(request)).state == "completed"

    events = [(each.state, each.detail) for each in await scene.alice.watch(scene.job)]
    steps = [("attesting", ""), ("attesting", "downloading"), ("running", ""), ("uploading", ""), ("completed", "")]
    assert events[-5:] == steps
    outcome = await scene.alice.jobs.GetOutcome(pb.GetOutcomeRequest(job_id=scene.job, small=[*OUTPUT, "bundle"]))
    assert dict(outcome.artifacts) == OUTPUT == {kind: await scene.alice.download(scene.job, kind) for kind in OUTPUT}
    assert [each.statement for each in await scene.batches()] == [request.telemetry.statement]
    assert not (await scene.alice.jobs.GetOutcome(pb.GetOutcomeRequest(job_id=scene.job))).artifacts


@pytest.mark.quick
async def test_nothing_of_a_refused_end_is_stored(scene):
    request = await scene.until_the_end()
    scene.teller.made.clear()
    wrong = {
        Reason.DIGEST: [
            {"artifacts": {"log": b"another"}},
            {"telemetry": scene.teller.batch(sequence=1, previous_sha256="1" * 64)},
        ],
        Reason.ROLE: [{"artifacts": {"bundle": b"bundle"}}],
        Reason.STATE: [{"passed": ["completed"]}, {"passed": ["running"] * 5}],
    }
    for reason, changes in wrong.items():
        for change in changes:
            changed = pb.CompleteRequest()
            changed.CopyFrom(request)
            changed.MergeFrom(pb.CompleteRequest(**change))
            assert (await refusal(scene.teller.caller.workers.Complete(changed))).reason is reason
    assert (await refusal(scene.running.caller("worker", "w2").workers.Complete(request))).reason is Reason.ROLE

    assert not scene.objects("result") + scene.objects("log") + await scene.batches()
    assert not (await scene.alice.stat(scene.job, "result")).committed
    assert (await scene.teller.caller.workers.Complete(request)).state == "completed"


async def test_an_owner_who_asks_for_the_outcome_does_not_wait_for_more_leaves(scene):
    scene.running.server.witnesses._settle = 3600
    await scene.teller.caller.workers.Complete(await scene.until_the_end())
    async with asyncio.timeout(60):
        while not (found := await scene.alice.jobs.GetOutcome(pb.GetOutcomeRequest(job_id=scene.job))).leaf_proof:
            pass
    assert TlogProof.parse(found.leaf_proof).index > 0


async def test_a_small_job_goes_through_the_queue_on_postgresql(server, committee, tmp_path):
    config = replace(make_folder(tmp_path / "coordinator", committee), database=server.database())
    running = await Running.again(config, committee)
    try:
        scene = Scene(running)
        scene.job = await submit(scene.alice, scene.owner)
        opening = scene.owner.opening(scene.job, b"bundle")
        await scene.alice.jobs.Commit(pb.CommitRequest(job_id=scene.job, opening=opening, bundle=b"bundle"))
        assert (await claim(scene.teller.caller, wait=60)).bundle == b"bundle"
        await scene.teller.caller.workers.Complete(await scene.until_the_end())
        outcome = await scene.alice.jobs.GetOutcome(pb.GetOutcomeRequest(job_id=scene.job, small=list(OUTPUT)))
        assert dict(outcome.artifacts) == OUTPUT
    finally:
        await running.stop()


@pytest.mark.parametrize("bundle", [b"", b"bundle"])
async def test_an_empty_opening_makes_no_job_ready(scene, bundle):
    """A delegate could otherwise send a colleague's job to a worker unsigned, and have the real opening refused."""
    job = await submit(scene.alice, scene.owner)
    assert (
        await refusal(scene.alice.jobs.Commit(pb.CommitRequest(job_id=job, bundle=bundle)))
    ).reason is Reason.MALFORMED
    request = pb.CommitRequest(job_id=job, opening=scene.owner.opening(job, b"bundle"), bundle=b"bundle")
    assert (await scene.alice.jobs.Commit(request)).opening == request.opening


async def test_a_job_is_handed_in_with_the_call_that_opens_it(scene):
    job, manifest = scene.owner.manifest()
    request = pb.OpenRequest(job_id=job, submit=pb.SubmitRequest(manifest=manifest, priority=7))
    assert (
        await refusal(scene.running.caller("owner", "bob").jobs.Open(request).read())
    ).reason is Reason.UNKNOWN_OWNER
    for _ in range(2):
        events = [each async for each in scene.alice.jobs.Open(request)]
        assert all(each.answer.HasField("share") for each in events)
    submitted, _ = await scene.running.server.sequencer.find(request_id(JobSubmitted.TYPE, job))
    assert submitted < TlogProof.parse(events[0].leaf_proof).index
    assert (await scene.alice.jobs.Get(pb.GetJobRequest(job_id=job))).priority == 7


async def test_a_waiting_worker_gets_the_job_with_its_commit(scene, monkeypatch):
    monkeypatch.delattr(JobStore, "hand_over")
    claimed = await (await commit_while_a_worker_waits(scene))
    assert (claimed.job_id, claimed.state, claimed.bundle) == (scene.job, "claimed", b"bundle")
    events = await scene.running.server.jobs.events(scene.job, 0)
    assert [each.state for each in events] == ["submitted", "opened", "ready", "claimed"]


async def test_a_worker_that_came_into_quarantine_while_it_waited_gets_no_job(scene):
    def quarantine(session):
        (name,) = scene.running.server.job_requests.dispatcher._spare
        empty = dict.fromkeys(("message", "job_id", "evidence_sha256", "custodians"), "")
        session.add(QuarantineRow(worker=name, reason="EVIDENCE", raised_at=1, **empty))

    assert (await refusal(await commit_while_a_worker_waits(scene, quarantine))).reason is Reason.QUARANTINED
    assert (await scene.running.server.jobs.get(scene.job)).state == "ready"


@pytest.mark.quick
async def test_only_the_owner_waits_for_the_outcome_and_only_for_a_moment(scene, monkeypatch):
    end = await scene.until_the_end()
    request = pb.GetOutcomeRequest(job_id=scene.job, small=["result"], wait=True)
    monkeypatch.setattr(job_requests, "_END_SECONDS", 0.01)
    assert (await refusal(scene.alice.jobs.GetOutcome(request))).reason is Reason.STATE
    monkeypatch.setattr(job_requests, "_END_SECONDS", 600)
    assert (await refusal(scene.running.caller("owner", "bob").jobs.GetOutcome(request))).reason is Reason.NOT_FOUND
    waiting = scene.alice.jobs.GetOutcome(request, timeout=60)
    async with asyncio.timeout(60):
        while not scene.running.server.job_requests._awaited_ends:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    monkeypatch.setattr(job_requests, "_MOST_ENDS", 1)
    assert (await refusal(scene.alice.jobs.GetOutcome(request))).reason is Reason.STATE
    await scene.teller.caller.workers.Complete(end)
    assert (await waiting).artifacts["result"] == OUTPUT["result"]
