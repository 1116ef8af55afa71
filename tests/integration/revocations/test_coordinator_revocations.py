"""Tests that the coordinator enforces and stores revocations, and enters them into the ledger."""

from __future__ import annotations

import hashlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_coordinator.admin.revocations import MAX_RELAYED
from keyquorum_coordinator.jobs.dispatching.quarantine import entries
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.entries.types import RevocationEntry, parse_ledger_entry
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import EnterChangeRequest
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from tests.support.fakes.fake_ceremonies import start_committee
from tests.support.jobs.revocations import accept, entry, signed
from tests.support.scenes.coordinator import Caller, Owner, Running, Worker, claim, refusal, run_job
from tests.support.scenes.ledger_log import all_leaves
from tests.support.vendor import MEASUREMENT, development_chip

pytestmark = pytest.mark.slow

HARDWARE = f"sev-snp:{development_chip().chip_id.hex()}"
JOB = "a" * 26


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[Running]:
    committee, _ = await start_committee()
    made = await Running.start(tmp_path / "coordinator", committee)
    yield made
    await made.stop()
    await committee.stop()


async def leaves(running: Running) -> list[RevocationEntry]:
    await running.server.outbox._some()
    found = [parse_ledger_entry(leaf) for leaf in all_leaves(running.server.sequencer._ledger)]
    return [leaf for leaf in found if isinstance(leaf, RevocationEntry)]


async def test_a_revoked_job_ends_and_its_worker_is_told_to_stop(running: Running) -> None:
    alice, w1, ops = running.caller("owner", "alice"), running.caller("worker", "w1"), running.caller("operator", "ops")
    job = await run_job(Owner(), alice)
    await claim(w1, job)
    assert await w1.report(job, "running")
    document = signed(running, 1, entry("job", job))
    stopped = await accept(running, document)
    assert (stopped, (await ops.revocations.Get(pb.GetRevocationsRequest())).document) == ([job], document)
    assert not await w1.report(job, "running")
    stored = await running.server.jobs.get(job)
    assert stored.state == "cancelled"
    assert stored.error is not None
    assert stored.error.reason is Reason.REVOKED
    # The ledger shows it once, also when the same document comes again.
    assert not await accept(running, document)
    (leaf,) = await leaves(running)
    assert (leaf.target, leaf.subject_sha256) == ("job", hashlib.sha256(job.encode()).hexdigest())
    assert await running.server.authority.has_change(peek_bulletin(document).digest)
    assert (leaf.document_sha256, leaf.document_version) == (peek_bulletin(document).digest, 1)


async def test_a_revoked_owner_loses_its_jobs_and_submits_none(running: Running) -> None:
    alice, bob = running.caller("owner", "alice"), running.caller("owner", "bob")
    owner, other = Owner(), Owner("bob")
    mine, theirs = await run_job(owner, alice), await run_job(other, bob)
    stopped = await accept(running, first := signed(running, 1, entry("owner", owner.identity.public.fingerprint)))
    assert stopped == [mine]
    assert (await running.server.jobs.get(theirs)).state == "ready"
    error = await refusal(alice.jobs.Submit(pb.SubmitRequest(manifest=owner.manifest()[1])))
    assert error.reason is Reason.REVOKED
    # It is the identity that is revoked, not the name.
    anew = await alice.jobs.Submit(pb.SubmitRequest(manifest=Owner().manifest()[1]))
    assert anew.state == "submitted"
    # After the revocation is lifted, the owner may submit again. Ended jobs stay ended.
    lifted = (entry("owner", owner.identity.public.fingerprint, "it was a mistake"),)
    await accept(running, signed(running, 2, lifted=lifted, after=first))
    again = await alice.jobs.Submit(pb.SubmitRequest(manifest=owner.manifest()[1]))
    assert again.state == "submitted"
    assert (await running.server.jobs.get(mine)).state == "cancelled"


@pytest.mark.quick
async def test_a_job_revoked_before_it_is_submitted_is_refused(running: Running) -> None:
    alice = running.caller("owner", "alice")
    job, manifest = Owner().manifest()
    await accept(running, signed(running, 1, entry("job", job)))
    assert (await refusal(alice.jobs.Submit(pb.SubmitRequest(manifest=manifest)))).reason is Reason.REVOKED
    assert (await refusal(alice.jobs.Get(pb.GetJobRequest(job_id=job)))).reason is Reason.NOT_FOUND


@pytest.mark.quick
@pytest.mark.parametrize("target", ["hardware", "measurement", "worker"])
async def test_what_a_worker_showed_is_revoked_and_it_gets_no_jobs_until_that_is_lifted(
    running: Running, target: str
) -> None:
    alice, w1, w2 = running.caller("owner", "alice"), running.caller("worker", "w1"), running.caller("worker", "w2")
    worker = Worker()
    job = await run_job(Owner(), alice)
    await claim(w1, job)
    statements = (await w1.workers.GetChallenge(pb.GetChallengeRequest())).window_statements
    await w1.release(job, worker.evidence(statements))
    subject = {
        "hardware": HARDWARE,
        "measurement": f"sev-snp:{MEASUREMENT.hex()}",
        "worker": hashlib.sha256(worker.recipient.public).hexdigest(),
    }[target]
    stopped = await accept(running, first := signed(running, 1, entry(target, subject)))
    assert stopped == [job]
    assert not await w1.report(job, "running")
    assert (await running.server.jobs.get(job)).state == "ready"  # another worker may take it
    assert (await refusal(claim(w1))).reason is Reason.QUARANTINED
    (made,) = await running.server.database.read(entries)
    assert (made.worker, made.revoked, made.reason) == ("w1", f"{target} {subject}", "REVOKED")
    # Another worker that shows evidence of the same thing is shut out too.
    await claim(w2, job)
    error = await refusal(_release(w2, job, worker.evidence(statements)))
    assert error.reason is Reason.REVOKED
    assert (await refusal(claim(w2))).reason is Reason.QUARANTINED
    await accept(running, signed(running, 2, lifted=(entry(target, subject, "it was found"),), after=first))
    assert (await claim(w1, job)).job_id == job
    assert all(each.lifted_at and "version 2" in each.why for each in await running.server.database.read(entries))
    assert [leaf.target for leaf in await leaves(running)] == [target]


async def _release(worker: Caller, job: str, evidence: bytes) -> Any:
    return await worker.release(job, evidence)


@pytest.mark.parametrize(("role", "reason"), [("owner", Reason.BULLETIN), ("worker", Reason.ROLE)])
async def test_only_operators_hand_it_over(running: Running, role: str, reason: Reason) -> None:
    document = signed(running, 1, entry("job", JOB))
    request = EnterChangeRequest(content=document, question={"nonce": "0" * 32})
    call = ChangesStub(running.caller(role, "alice").channel).Enter(request)
    assert (await refusal(call)).reason is reason
    assert await running.server.revocations.document() == b""


async def test_what_custodians_would_refuse_is_refused_and_changes_nothing(running: Running) -> None:
    good = signed(running, 2, entry("job", JOB), entry("owner", "b" * 64))
    await accept(running, good)
    past = int(time.time()) - 100
    for document, reason in (
        (signed(running, 3, entry("job", JOB), signer=Identity.generate()), Reason.SIGNATURE),
        (signed(running, 3, entry("job", JOB), after=good), Reason.ROLLBACK),  # leaves the owner out
        (signed(running, 1, entry("job", JOB)), Reason.ROLLBACK),
        (signed(running, 2, entry("job", JOB)), Reason.ROLLBACK),
        (signed(running, 3, entry("job", "x")), Reason.MALFORMED),
        (signed(running, 3, issued_at=past - 1, expires_at=past), Reason.EXPIRED),
        (signed(running, 3, kind="inventory"), Reason.BULLETIN),
        (signed(running, 3, cluster="elsewhere"), Reason.BULLETIN),
        (signed(running, 3, cluster_id=""), Reason.BULLETIN),
        (b"{}", Reason.MALFORMED),
        (b" " * (MAX_RELAYED + 1), Reason.TOO_LARGE),
    ):
        with pytest.raises(KeyquorumError) as caught:
            await accept(running, document)
        found = caught.value.reason
        assert found is reason or (reason is Reason.SIGNATURE and found.startswith("SIGNATURE")), (found, reason)
        assert await running.server.revocations.document() == good
    assert len(await leaves(running)) == 2


async def test_a_restarted_coordinator_still_enforces_a_list_and_has_logged_it_once(running: Running) -> None:
    job, manifest = Owner().manifest()
    await accept(running, signed(running, 1, entry("job", job)))
    await running.stop()
    again = await Running.again(running.config, running.committee)
    try:
        alice = again.caller("owner", "alice")
        assert (await refusal(alice.jobs.Submit(pb.SubmitRequest(manifest=manifest)))).reason is Reason.REVOKED
        assert len(await leaves(again)) == 1
    finally:
        await again.stop()
