"""A coordinator whose roster sets no minimum cluster version relays revocations and activates epochs itself."""

import pytest

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_core.job.options import JobOptions
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.fakes.fake_ceremonies import start_committee
from tests.support.fakes.fake_custodian import FakeCommittee
from tests.support.jobs.revocations import accept, entry, signed
from tests.support.scenes.coordinator import Owner, Running, plan_envelope, refusal, submit

pytestmark = pytest.mark.slow

JOB = "a" * 26


@pytest.fixture
async def parts():
    committee, ceremonies = await start_committee(oldest_release="")
    yield committee, ceremonies
    await committee.stop()


@pytest.fixture
async def running(tmp_path, parts):
    made = await Running.start(tmp_path / "coordinator", parts[0])
    yield made
    await made.stop()


def has(running: Running) -> dict[str, int]:
    assert isinstance(running.committee, FakeCommittee)
    return {each.id: each.revocations[0] for each in running.committee.custodians.values()}


async def test_each_custodian_gets_a_version_once(running: Running) -> None:
    await accept(running.caller("operator", "ops"), signed(running, 1, entry("job", JOB)))
    assert [each.versions_received for each in running.committee.custodians.values()] == [[1]] * 5


async def test_a_custodian_that_was_away_is_given_the_present_version(running: Running) -> None:
    assert isinstance(running.committee, FakeCommittee)
    first = next(iter(running.committee.custodians.values()))
    first.behaviour.revoke_error = UnavailableError(Reason.UNAVAILABLE, "it is being restarted")
    ops = running.caller("operator", "ops")
    state = await accept(ops, signed(running, 1, entry("job", JOB)))
    problems = {each.custodian: each.problem for each in state.custodians if each.problem}
    assert list(problems) == [first.id]
    assert "UNAVAILABLE" in problems[first.id]
    first.behaviour.revoke_error = None
    await running.server.revocations.relay_once()
    assert set(has(running).values()) == {1}
    # A custodian that lost the document says so when it describes itself, and gets it again.
    first.revocations = (0, "")
    await running.server.fanout.links[first.id].probe()
    await running.server.revocations.relay_once()
    assert set(has(running).values()) == {1}
    assert not running.server.revocations.problems


async def test_a_custodian_with_a_newer_version_is_left_alone_and_said(running: Running) -> None:
    assert isinstance(running.committee, FakeCommittee)
    first = next(iter(running.committee.custodians.values()))
    first.revocations = (7, "7" * 64)
    await running.server.fanout.links[first.id].probe()
    state = await accept(running.caller("operator", "ops"), signed(running, 1, entry("job", JOB)))
    (problem,) = [each.problem for each in state.custodians if each.custodian == first.id]
    assert "version 7" in problem
    assert first.revocations == (7, "7" * 64)


async def test_killed_between_storing_and_handing_on_it_goes_on_from_there(running: Running) -> None:
    """Only the transaction matters: a coordinator that starts after it relays and enforces the document."""
    assert isinstance(running.committee, FakeCommittee)
    for custodian in running.committee.custodians.values():
        custodian.behaviour.revoke_error = UnavailableError(Reason.UNAVAILABLE, "the coordinator died before")
    job, manifest = Owner().manifest()
    await accept(running.caller("operator", "ops"), signed(running, 1, entry("job", job)))
    assert set(has(running).values()) == {0}
    await running.stop()
    for custodian in running.committee.custodians.values():
        custodian.behaviour.revoke_error = None
    again = await Running.again(running.config, running.committee)
    try:
        await again.server.revocations.relay_once()
        assert set(has(again).values()) == {1}
        alice = again.caller("owner", "alice")
        assert (await refusal(alice.jobs.Submit(pb.SubmitRequest(manifest=manifest)))).reason is Reason.REVOKED
    finally:
        await again.stop()


async def test_operators_see_who_has_which_version(running: Running) -> None:
    ops = running.caller("operator", "ops")
    assert (await ops.revocations.Get(pb.GetRevocationsRequest())).document == b""
    document = signed(running, 4, entry("policy", "c" * 64))
    await accept(ops, document)
    state = await ops.revocations.Get(pb.GetRevocationsRequest())
    assert {(each.version, each.digest) for each in state.custodians} == {(4, peek_bulletin(document).digest)}


@pytest.mark.quick
async def test_a_job_on_several_machines_is_refused(running):
    manifest = Owner().manifest(options=JobOptions(nodes=2))[1]
    error = await refusal(running.caller("owner", "alice").jobs.Submit(pb.SubmitRequest(manifest=manifest)))
    assert error.reason is Reason.UNSUPPORTED
    assert "needs a roster with a cluster id" in error.message


@pytest.mark.quick
async def test_a_deletion_needs_no_signature_but_an_owner_that_is_not_revoked(running):
    owner, alice = Owner(), running.caller("owner", "alice")
    first, second = [await submit(alice, owner) for _ in range(2)]
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=first))
    assert (await alice.jobs.Delete(pb.GetJobRequest(job_id=first))).deleted
    revocation = signed(running, 1, entry("owner", owner.identity.public.fingerprint))
    await accept(running.caller("operator", "ops"), revocation)
    assert (await refusal(alice.jobs.Delete(pb.GetJobRequest(job_id=second)))).reason is Reason.REVOKED


async def test_after_the_certificate_a_failure_is_not_cancelled_and_can_be_resumed(running: Running, parts) -> None:
    async def drain(events):
        return [event async for event in events]

    committee, ceremonies = parts
    refusing = sorted(ceremonies)[1:]  # the rest is no quorum
    for name in refusing:
        ceremonies[name].errors["activate"] = [StateError(Reason.STATE, "not now")]
    operator = running.caller("operator", "root")
    plan = plan_envelope(committee)
    error = await refusal(drain(operator.keys.RunCeremony(pb.RunCeremonyRequest(plan=plan))))
    assert (error.details["custodian"], error.details["step"]) == (",".join(refusing), "activate")
    assert not any("cancel" in each.calls for each in ceremonies.values())
    await drain(operator.keys.RunCeremony(pb.RunCeremonyRequest(plan=plan)))
    assert all(len(set(each.active)) == 1 for each in ceremonies.values())
