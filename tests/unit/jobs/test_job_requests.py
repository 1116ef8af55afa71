"""What the coordinator refuses to owners, delegates and workers, with the reason and the words of each refusal."""

import time
from contextlib import aclosing, contextmanager
from dataclasses import replace

import pytest

from keyquorum_coordinator.api.requests.jobs import Submission
from keyquorum_coordinator.api.requests.workers import Enclosed, WorkerRequests
from keyquorum_coordinator.custodians import advice
from keyquorum_core.changes.delegations import ACTIONS, Delegation
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.review import HELD
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import ResultStatement, peek_manifest, sign_manifest, sign_result
from keyquorum_core.job.options import JobOptions
from keyquorum_protos.v1.advice_pb2 import ForeseeResponse
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from tests.support.fakes.fake_custodian import CLUSTER, FakeCommittee
from tests.support.jobs.artifacts import OUTPUT, Scene
from tests.support.jobs.deletions import job_deletion
from tests.support.jobs.revocations import entry, signed
from tests.support.rights.key_requests import REQUEST
from tests.support.scenes.coordinator import Owner, Running, new_job

TEAM, BOB = Owner("alice"), Identity.generate()
ALICE, WORKER = AuthenticatedPeer(CLUSTER, "owner", "alice"), AuthenticatedPeer(CLUSTER, "worker", "w1")
ONLY_THE_TEAM = (Reason.DELEGATION, "a delegate cannot do this for alice")


@pytest.fixture
async def running(tmp_path):
    committee = await FakeCommittee.start()
    made = await Running.start(tmp_path / "coordinator", committee)
    yield made
    await made.stop()
    await committee.stop()


@pytest.fixture
def requests(running):
    return running.server.job_requests


@contextmanager
def refusal(reason, words):
    with pytest.raises(KeyquorumError) as caught:
        yield
    assert caught.value.reason is reason, caught.value
    assert words in caught.value.message


async def first_of(answers):
    async with aclosing(answers):
        return await anext(answers)


async def submit(requests, peer, manifest):
    return (await requests.submit(peer, Submission(manifest))).job_id


# -- owners ------------------------------------------------------------------------------------------------------------


async def test_a_job_that_no_quorum_would_release_is_not_admitted(requests, monkeypatch):
    class Refusing:
        def __init__(self, channel):
            pass

        async def Foresee(self, request, **options):
            return ForeseeResponse(refusal=to_status(RefusedError(Reason.POLICY, "no such image is allowed")))

    monkeypatch.setattr(advice, "PolicyAdviceStub", Refusing)
    with refusal(Reason.POLICY, "so no quorum is left: no such image is allowed"):
        await submit(requests, ALICE, TEAM.manifest(options=JobOptions(worker_images=("old",)))[1])


async def test_only_a_doubt_about_a_key_needs_a_quorum_to_confirm_it(running, requests, monkeypatch):
    async def only_one_answers():
        return {min(running.committee.custodians)}

    monkeypatch.setattr(requests.fanout, "probe_all", only_one_answers)
    with refusal(Reason.NO_QUORUM, "can't confirm that no custodian knows this key: too few custodians can be reached"):
        await submit(requests, ALICE, TEAM.manifest(key_id="unknown")[1])
    with refusal(Reason.UNKNOWN_OWNER, "the manifest's owner is not the caller"):
        await submit(requests, ALICE, TEAM.manifest(owner="carol")[1])


async def test_a_revoked_owner_gets_no_key_and_deletes_no_job(running, requests):
    job, now = await submit(requests, ALICE, TEAM.manifest()[1]), int(time.time())
    await requests.revocations.accept(signed(running, 1, entry("owner", TEAM.identity.public.fingerprint)))
    times = {"not_before": now - 10, "issued_at": now - 10, "not_after": now + 300}
    request = replace(REQUEST, key_id="k1", epoch=1, classification="internal", **times)
    request = replace(request, owner_identity=TEAM.identity.public)
    with refusal(Reason.REVOKED, "the operators revoked this owner"):
        await first_of(requests.derive(ALICE, request.sign(TEAM.identity)))
    with refusal(Reason.REVOKED, "the operators revoked this owner"):
        await requests.delete(ALICE, job, job_deletion(running, TEAM, job).deletion)


# -- delegates ---------------------------------------------------------------------------------------------------------


def bob(**limits):
    """Bob as a member of Alice's team."""
    end = int(time.time()) + 3600
    rights = Delegation(
        name="bob", fingerprint=BOB.public.fingerprint, actions=tuple(sorted(ACTIONS)), not_after=end, nonce="0" * 32
    )
    return replace(ALICE, actor="bob", delegation=replace(rights, **limits), team=TEAM.identity.public)


def delegated(name="bob", signer=BOB):
    """A manifest of the team that a delegate has signed under this name."""
    options = JobOptions(delegate=Delegate(name, signer.public))
    return sign_manifest(replace(peek_manifest(TEAM.manifest()[1]), options=options), signer)


async def test_a_delegate_submits_only_what_it_or_its_team_has_signed(requests):
    assert await submit(requests, bob(), delegated())
    assert await submit(requests, bob(), TEAM.manifest()[1])
    with refusal(*ONLY_THE_TEAM):
        await submit(requests, bob(), Owner("alice", BOB).manifest()[1])
    with refusal(*ONLY_THE_TEAM):
        await submit(requests, bob(), delegated(name="carol"))
    with refusal(Reason.DELEGATION, "the delegation to bob is for another identity"):
        await submit(requests, bob(), delegated(signer=Identity.generate()))


async def test_a_delegate_opens_and_fills_only_its_own_jobs(requests):
    own, teams = await submit(requests, bob(), delegated()), await submit(requests, ALICE, TEAM.manifest()[1])
    assert await requests.access.may_upload(bob(), own, "bundle")
    with refusal(*ONLY_THE_TEAM):
        await requests.access.may_upload(bob(), teams, "bundle")
    with refusal(*ONLY_THE_TEAM):
        await first_of(requests.open(bob(), teams))


async def test_beyond_its_limits_a_delegate_sees_only_its_own_jobs_and_deletes_none(requests):
    own, teams = await submit(requests, bob(), delegated()), await submit(requests, ALICE, TEAM.manifest()[1])
    assert await requests.owned(bob(keys=("k1",), classifications=("internal",)), teams)
    for limited, words in (
        (bob(keys=("k2",)), "the delegation to bob does not allow the key k1"),
        (bob(classifications=("public",)), "the delegation to bob does not allow the classification internal"),
    ):
        assert await requests.owned(limited, own)
        with refusal(Reason.DELEGATION, words):
            await requests.owned(limited, teams)
        with refusal(Reason.DELEGATION, words):
            await requests.delete(limited, own, b"")


# -- workers -----------------------------------------------------------------------------------------------------------


async def test_a_worker_ends_its_job_once_and_only_in_a_proper_way(running, requests):
    scene = Scene(running)
    statement, job = (await scene.until_the_end()).statement, scene.job
    held = sign_result(replace(ResultStatement.peek(statement), reason=HELD), scene.teller.worker.identity)
    with refusal(Reason.MALFORMED, "the request has neither a statement nor an error"):
        await WorkerRequests(requests).complete(WORKER, job, b"", None)
    with refusal(Reason.ARTIFACT, "a result that is held for review must be uploaded"):
        await WorkerRequests(requests).complete(WORKER, job, held, None, enclosed=Enclosed(OUTPUT))
    assert (
        await WorkerRequests(requests).complete(WORKER, job, statement, None, enclosed=Enclosed(OUTPUT))
    ).state == "completed"
    with refusal(Reason.ROLE, f"worker w1 does not hold job {job}"):
        await WorkerRequests(requests).complete(WORKER, job, held, None, enclosed=Enclosed(OUTPUT))


async def test_a_worker_without_a_rank_gives_no_statement(requests):
    job, manifest = TEAM.manifest(options=JobOptions(nodes=2))
    await requests.jobs.submit(new_job(job, manifest), lambda session: None)
    with refusal(Reason.ROLE, f"worker w1 has no rank in the present attempt of job {job}"):
        await WorkerRequests(requests).complete(WORKER, job, b"statement", None)
