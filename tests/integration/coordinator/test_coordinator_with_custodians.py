"""Tests the coordinator with real custodians, an owner and a worker: they get the right keys, and no one else does."""

from __future__ import annotations

import asyncio
import secrets
import time

import grpc.aio
import pytest

from keyquorum_coordinator.custodians import fanout
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.derivation import Combiner, context
from keyquorum_core.entries.types import JobSubmitted, parse_ledger_entry
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import job_id, payload, sign_manifest
from keyquorum_core.job.manifest import subject as subject_of
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.key_request import KeyRequest, peek_request, sign_key_request
from keyquorum_core.release.protocol import (
    CustodianAnswer,
    Receipt,
    ReleaseEntry,
    open_share,
    open_window,
    verify_answer,
    verify_identity_signature,
    verify_receipt,
)
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from tests.support.bed.cluster import running_cluster
from tests.support.custodian import Committee
from tests.support.scenes.coordinator import Owner, Running, Worker, claim
from tests.support.scenes.ledger_log import all_leaves

__all__ = ["running_cluster"]
pytestmark = pytest.mark.slow


class Scene:
    def __init__(self, committee: Committee, running: Running) -> None:
        self.committee = committee
        self.running = running
        self.alice = running.caller("owner", "alice")
        self.worker = running.caller("worker", "w1")
        self.operator = running.caller("operator", "olga")

    def combine(self, manifest: bytes, events: list[pb.AnswerEvent], recipient: RecipientKey) -> bytes:
        """What a client does with the answers; returns the root."""
        quorum, now = self.committee.quorum, int(time.time())
        subject = subject_of(manifest)
        derivation = context("key-1", 1, "job", subject)
        combiner = Combiner(quorum, derivation)
        leaf = ReleaseEntry.parse(next(event.leaf for event in events if event.leaf))
        for event in events:
            share = event.answer.share
            answer = CustodianAnswer(
                event.answer.custodian, share.key_id, share.epoch, share.window, share.sealed, share.signature
            )
            identity = self.committee.roster.custodian(answer.custodian).identity
            window = open_window(event.window_statement, identity, custodian=answer.custodian, cluster="demo", now=now)
            verify_answer(answer, window, subject, leaf.hash(), key_id="key-1", epoch=1)
            combiner.add(answer.custodian, open_share(answer, recipient, leaf.hash(), quorum).contributions)
        found = combiner.result(require_confirmed=True)
        assert found is not None
        return found.key.purpose_key("bundle")


@pytest.fixture
def scene(running_cluster) -> Scene:
    return Scene(running_cluster.committee, running_cluster.running)


async def test_a_repeated_order_makes_no_second_key(scene: Scene) -> None:
    plan = scene.committee.sign_plan(scene.committee.plan("key-2"))
    steps = [event.step async for event in scene.operator.keys.RunCeremony(pb.RunCeremonyRequest(plan=plan))]
    assert steps[-1] == "done"
    again = [event.step async for event in scene.operator.keys.RunCeremony(pb.RunCeremonyRequest(plan=plan))]
    assert again == ["done"]


async def test_owner_and_worker_derive_the_same_key(scene: Scene) -> None:
    committee, keys = scene.committee, scene.committee.owner
    manifest = committee.manifest("key-1")
    data, envelope = payload(manifest), sign_manifest(manifest, keys.identity)
    job = job_id(data)
    await scene.alice.jobs.Submit(pb.SubmitRequest(manifest=envelope))
    opened = scene.combine(data, await scene.alice.open(job), keys.recipient)
    owner = Owner("alice", keys.identity, keys.recipient)
    await scene.alice.upload(job, "bundle", b"ciphertext")
    await scene.alice.jobs.Commit(pb.CommitRequest(job_id=job, opening=owner.opening(job, b"ciphertext")))

    await claim(scene.worker)
    enclave = Worker()
    challenge = await scene.worker.workers.GetChallenge(pb.GetChallengeRequest())
    answers = await scene.worker.release(job, enclave.evidence(challenge.window_statements))
    assert scene.combine(data, answers, enclave.recipient) == opened

    record = await scene.running.server.releases.recorded(job)
    assert record is not None
    leaf = ReleaseEntry.parse(record.leaf)
    for each in record.receipts:
        identity = committee.roster.custodian(each.custodian).identity
        window = open_window(each.window_statement, identity, custodian=each.custodian, cluster="demo", now=leaf.time)
        signatures = each.signature[:64], each.signature[64:]
        receipt = Receipt(each.custodian, each.key_id, each.epoch, each.window, each.sealed_sha256, *signatures)
        verify_identity_signature(receipt, identity, subject_of(data), leaf.hash())
        verify_receipt(receipt, window, subject_of(data), leaf.hash(), key_id="key-1", epoch=1)
    assert committee.quorum.is_qualified(each.custodian for each in record.receipts)


async def claimed(scene: Scene) -> tuple[str, bytes]:
    """A job that the worker holds, and the worker's evidence."""
    keys = scene.committee.owner
    manifest = scene.committee.manifest("key-1")
    job = job_id(payload(manifest))
    await scene.alice.jobs.Submit(pb.SubmitRequest(manifest=sign_manifest(manifest, keys.identity)))
    await scene.alice.open(job)
    await scene.alice.upload(job, "bundle", b"c")
    opening = Owner("alice", keys.identity, keys.recipient).opening(job, b"c")
    await scene.alice.jobs.Commit(pb.CommitRequest(job_id=job, opening=opening))
    await claim(scene.worker)
    return job, scene.committee.evidence(RecipientKey.generate(), Identity.generate())


async def test_a_worker_that_needs_only_a_quorum_gets_a_lease_from_every_custodian(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fanout, "HOLD", 3600)
    job, evidence = await claimed(scene)
    call = scene.worker.workers.Release(pb.WorkerReleaseRequest(job_id=job, evidence=evidence, checked=True))
    answered: set[str] = set()
    while not scene.committee.quorum.is_qualified(answered):
        event = await call.read()
        answered |= {each.answer.custodian for each in (event, *event.more) if each.answer.HasField("share")}
    call.cancel()
    async with asyncio.timeout(30):
        while not all(node.leases.all(0) for node in scene.committee.nodes.values()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    record = await scene.running.server.releases.recorded(job)
    assert record is not None
    assert {each.custodian for each in record.receipts} >= answered


@pytest.mark.parametrize("checked", [False, True])
async def test_a_worker_that_hangs_up_early_leaves_a_record_an_owner_can_check(scene: Scene, checked: bool) -> None:
    job, evidence = await claimed(scene)
    call = scene.worker.workers.Release(pb.WorkerReleaseRequest(job_id=job, evidence=evidence, checked=checked))
    assert isinstance(await call.read(), pb.AnswerEvent)
    call.cancel()
    record = None
    for _ in range(100):
        record = record or await scene.running.server.releases.recorded(job)
    assert record is not None
    assert scene.committee.quorum.is_qualified(each.custodian for each in record.receipts)


async def test_a_key_request_goes_through_the_ledger_to_its_owner_and_to_nobody_else(scene: Scene) -> None:
    committee = scene.committee
    keys, now = committee.owner, int(time.time())

    def request(**changes: object) -> KeyRequest:
        members: dict[str, object] = {
            "key_id": "key-1",
            "epoch": 1,
            "purpose": "tokenize",
            "name": "patients",
            "classification": "personal",
            "export_control": "",
            "owner": "alice",
            "owner_identity": keys.identity.public,
            "owner_hpke": keys.recipient.public,
            "not_before": now - 60,
            "not_after": now + 600,
            "issued_at": now,
            "nonce": secrets.token_hex(16),
        }
        return KeyRequest(**{**members, **changes})  # type: ignore[arg-type]

    async def root(asked: KeyRequest) -> bytes:
        envelope = sign_key_request(asked, keys.identity)
        binding = peek_request(envelope).binding()
        answers = Answers(binding, committee.roster, committee.quorum, keys.recipient, "owner", clock=time.time)
        async for event in scene.alice.keys.Derive(pb.DeriveRequest(request=envelope, request_id="r")):
            if event.leaf:
                answers.take_entry(event.leaf, event.leaf_proof)
            share = event.answer.share
            answer = CustodianAnswer(
                event.answer.custodian, share.key_id, share.epoch, share.window, share.sealed, share.signature
            )
            answers.take(answer, event.window_statement)
        found = answers.combination(confirmed=True)
        assert found is not None
        return found.key.root

    first = await root(request())
    assert await root(request()) == first
    assert await root(request(purpose="data")) != first

    mallory = scene.running.caller("owner", "mallory")
    stolen = sign_key_request(request(), keys.identity)
    for caller, reason in ((mallory, Reason.UNKNOWN_OWNER), (scene.worker, Reason.ROLE)):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await caller.keys.Derive(pb.DeriveRequest(request=stolen)).read()
        assert from_rpc_error(caught.value, "coordinator").reason is reason

    leaves = [parse_ledger_entry(leaf) for leaf in all_leaves(scene.running.server.sequencer._ledger)]
    submitted = [leaf for leaf in leaves if isinstance(leaf, JobSubmitted)]
    intents = [leaf.job_id for leaf in leaves if isinstance(leaf, ReleaseEntry)]
    assert len(submitted) == 3
    assert {leaf.job_id for leaf in submitted} == set(intents)
    assert {leaf.regions for leaf in submitted} == {()}
