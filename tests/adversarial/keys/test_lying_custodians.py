"""One custodian's answers neither stop an honest coordinator, nor mislead it, nor fill its database."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from sqlalchemy import func, select

from keyquorum.jobs.folders.regions import Regions
from keyquorum_coordinator.admin.ceremonies import driver, manager, rebuild
from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_coordinator.admin.ceremonies.make import MakeDriver
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.data.sealing_tables import EndorsementRow
from keyquorum_coordinator.ledger import contents
from keyquorum_coordinator.storage.database import CeremonyReceiptRow
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.drills.faults import faults_of
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1.ledger_copies_pb2 import NewestResponse
from keyquorum_protos.v1.restoration_pb2 import ChallengeResponse, VouchResponse
from keyquorum_runtime.system import loops
from keyquorum_runtime.waiting import end_tasks
from tests.support.bed.cluster import connect, next_roster, printed, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.earlier_quorums import grow
from tests.support.keys.invented_epochs import invent
from tests.support.keys.lying_custodians import (
    LIAR,
    NO,
    describe_more,
    destroy,
    forget_epochs,
    four,
    probe,
    refuses,
    until,
)
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["four", "running_cluster", "scene"]
pytestmark = pytest.mark.slow

FOREVER = Tending.forever
MY_ADMIN = StateError(Reason.APPROVAL, "my admin must approve")


def answers(monkeypatch, stub, who=LIAR, **calls):
    """Replace one custodian's answers, also those that are errors. Each function gets the real call and the request."""
    honest = getattr(CustodianLink, stub).fget

    class Lying:
        def __init__(self, real):
            self.real = real

        def __getattr__(self, name):
            real = getattr(self.real, name)
            return (lambda request, **_: calls[name](real, request)) if name in calls else real

    monkeypatch.setattr(
        CustodianLink, stub, property(lambda link: Lying(honest(link)) if link.id == who else honest(link))
    )


def always(answer):
    return AsyncMock(return_value=answer)


def describes(scene, **fields):
    def describe(answer):
        for name in fields:
            answer.ClearField(name)
        answer.MergeFrom(pb.DescribeResponse(**fields))

    scene.wire.rewrite_requests("Custodian/Describe", lambda request: request.Clear(), at=LIAR)
    scene.wire.rewrite("Custodian/Describe", describe, at=LIAR)


def never_answers(scene, rpc):
    """Returns an event that is set when the malicious custodian gets this call."""
    asked = asyncio.Event()
    scene.wire.rewrite_requests(rpc, lambda _: asked.set() or asyncio.Event().wait(), at=LIAR)
    return asked


async def lose(scene, name):
    """The custodian loses an epoch. Returns a function that says whether it has it again."""
    await scene.generate("zebra", policy=KeyPolicy(canary=True))
    await scene.running.server.tending.look()
    victim = scene.committee.nodes[name]
    faults_of(victim).inject("ab" * 16, "zebra", "lost", seconds=1)
    await probe(scene)
    return lambda: victim.keystore.epoch("zebra", 1) is not None


async def resume(scene):
    ceremonies = scene.running.server.ceremonies
    await ceremonies.resume()
    await until(lambda: not ceremonies.running)
    assert not await ceremonies.records(running=True)


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(driver, "APPROVAL_POLL", 0.1)


async def test_the_real_certificate_is_learned_after_a_forged_one(scene, monkeypatch):
    false = invent(scene.committee, "key-1", 3)
    await grow(scene)
    real = (await scene.run(await scene.plan(CeremonyKind.ROTATE)))[-1].certificate
    await forget_epochs(scene)

    async def later(real, request):
        await asyncio.sleep(0.2)
        return await real(request)

    for name in scene.committee.ids:
        answer = always(pb.GetCertificateResponse(certificate=false)) if name == "is-1" else later
        answers(monkeypatch, "ceremonies", name, GetCertificate=answer)
    await probe(scene)
    await scene.running.server.tending.look()
    assert await scene.running.server.ceremonies.certificate("key-1", 3) == real


async def test_an_erased_epoch_is_not_learned(scene):
    digest = peek_certificate((await scene.generate("gone"))[-1].certificate).digest
    await destroy(scene, "gone", 1)
    await forget_epochs(scene)
    claimed = pb.KeyEpoch(key_id="gone", epoch=1, state="active", certificate_digest=digest)
    describe_more(scene, LIAR, [claimed])
    await probe(scene)
    await scene.running.server.tending.look()
    assert not await scene.running.server.ceremonies.keys("gone")


async def test_huge_numbers_stop_neither_status_nor_submit(scene, tmp_path):
    huge = {each.name: 2**63 for each in pb.DescribeResponse.DESCRIPTOR.fields if each.type == each.TYPE_UINT64}
    keys = [{"key_id": "\0", "epoch": 1}, {"key_id": "key-1", "epoch": 2**63}]
    describes(scene, **huge, keys=keys, keys_digest="x", ledger_vouchers=[{"until": 2**63}])
    await probe(scene)
    link = scene.running.server.fanout.links[LIAR]
    assert not link.keys
    assert link.described.ledger_vouchers[0].until < 2**38
    async with connect(scene) as client:
        assert printed(await client.status())
        await client.submit(job_folder(tmp_path / "job"), key="key-1")


async def test_regions_need_a_quorum_and_are_only_a_hint(scene, monkeypatch):
    true = scene.running.server.fanout.links[LIAR].described.regions[0]
    describes(scene, regions=[true.swapcase(), *(f"0{n}" for n in range(1024))])
    await probe(scene)
    async with connect(scene) as client:
        connection = client._session.connection("owner")
        assert await Regions().spell(connection, [true, true.swapcase()], client.profile) == (true,)
        monkeypatch.setattr(connection, "unary", AsyncMock(side_effect=NO))
        assert await Regions().spell(connection, [true], client.profile) == (true,)


async def test_a_returning_custodian_lacks_only_known_epochs(scene, monkeypatch):
    lacking = [{"key_id": "key-1", "epoch": each} for each in (2**63, 1)]
    challenge, vouch = always(ChallengeResponse(nonce=b"n" * 32)), always(VouchResponse(lacking=lacking))
    answers(monkeypatch, "restoration", Challenge=challenge, Vouch=vouch)
    await scene.running.server.tending._vouch(LIAR)
    assert (await scene.epochs())[0].stale == [LIAR]


async def test_a_loop_of_the_server_outlives_any_exception(scene, monkeypatch):
    monkeypatch.setattr(loops, "_RESTART_SECONDS", 0)
    revocations, failing = scene.running.server.revocations, AsyncMock(side_effect=[OverflowError, KeyError, None])
    monkeypatch.setattr(revocations, "relay_once", failing)
    revocations._waking.set()
    await until(lambda: failing.await_count >= 3)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("error", [NO, MY_ADMIN])
async def test_a_custodian_that_refuses_to_activate_is_stale(scene, error):
    refuses(scene, "activate", error)
    assert (await scene.run(await scene.plan(CeremonyKind.ROTATE)))[-1].step == "done"
    assert (await scene.epochs())[0].stale == [LIAR]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("state", ["retired", "destroyed"])
async def test_a_late_end_after_a_signers_removal_moves_no_state_back(four, monkeypatch, state):
    with monkeypatch.context() as patch:
        patch.setattr(MakeDriver, "_finish", AsyncMock(side_effect=NO))
        await refusal(four.run(await four.plan(CeremonyKind.ROTATE)))
    await probe(four)
    await four.running.server.tending._learning.learn()
    await four.run(await four.plan(CeremonyKind.ROTATE))
    if state == "destroyed":
        await destroy(four, "key-1", 2)
    await next_roster(four, remove=LIAR)
    await resume(four)
    assert [each.state for each in await four.epochs()] == ["active", state, "retired"]


async def test_a_withheld_receipt_takes_no_place_and_ends_with_the_removal(four, monkeypatch):
    monkeypatch.setattr(manager, "_MAX_RUNNING", 1)
    with refuses(four, "erase", MY_ADMIN):
        await refusal(destroy(four, "key-1", 1))
    asked = never_answers(four, "Ceremonies/Erase")
    await four.running.server.ceremonies.resume()
    await asked.wait()
    await four.generate("other")
    await next_roster(four, remove=LIAR)
    await resume(four)


async def test_a_slow_repair_holds_up_no_later_round(four):
    tending = four.running.server.tending
    await four.generate("zebra", policy=KeyPolicy(canary=True))
    await tending.look()
    asked = never_answers(four, "Ceremonies/Activate")
    describes(four, keys=[], keys_digest="")
    await probe(four)
    rounds = asyncio.create_task(FOREVER(tending))
    try:
        await asked.wait()
        victim = four.committee.nodes["fr-1"]
        faults_of(victim).inject("ab" * 16, "zebra", "lost", seconds=1)
        await probe(four)
        tending.wake()
        await until(lambda: victim.keystore.epoch("zebra", 1))
    finally:
        await end_tasks([rounds])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("step", "who"), [("restore", "fr-1"), ("propose", "fr-1"), ("give", "de-1")])
async def test_a_repair_is_tried_again_without_the_liars_admin(four, monkeypatch, step, who):
    repaired = await lose(four, "fr-1")
    monkeypatch.setattr(driver, "_RETRIES", 0)
    monkeypatch.setattr(rebuild, "_FIRST_PAUSE", 0.5)
    refuses(four, "propose", MY_ADMIN)
    with refuses(four, step, UnavailableError(Reason.UNAVAILABLE, "it restarts"), who):
        await four.running.server.tending.look()
        assert not repaired()
    await until(repaired)


async def test_receipts_are_stored_without_padding(scene):
    def pad(answer):
        answer.receipt = answer.receipt.ljust(2 << 20)

    for rpc in ("Ceremonies/Restore", "Ceremonies/Erase"):
        scene.wire.rewrite(rpc, pad, at=LIAR)
    await lose(scene, LIAR)
    await scene.running.server.tending.look()
    await destroy(scene, "key-1", 1)
    query = select(func.length(CeremonyReceiptRow.receipt)).where(CeremonyReceiptRow.custodian == LIAR)
    sizes = await scene.running.server.database.read(lambda session: list(session.scalars(query)))
    assert len(sizes) == 2
    assert max(sizes) < 8192


async def test_repeated_offers_count_for_the_quota(scene, monkeypatch):
    cluster_id, changes = scene.committee.roster.cluster_id, scene.running.server.changes
    offer = sign_bulletin(Bulletin("demo", "junk", 1, 1, 2, {}, cluster_id=cluster_id), [Identity.generate()])

    async def newest(real, request):
        return NewestResponse(offers=[offer] * 1000) if request.offers else await real(request)

    answers(monkeypatch, "ledger_copies", Newest=newest)
    monkeypatch.setattr(contents, "_DAILY", 20 * len(offer))
    monkeypatch.setattr(changes, "append", AsyncMock(wraps=changes.append))
    await changes.take_offers()
    assert 0 < changes.append.await_count < 200


async def test_endorsements_of_unknown_epochs_are_not_stored(scene):
    server = scene.running.server
    await server.sealing_keys.get("key-1", 1)
    scene.wire.rewrite_requests("Custodian/Endorse", lambda request: setattr(request, "epoch", 1), at=LIAR)
    scene.wire.rewrite("Custodian/Endorse", lambda answer: setattr(answer, "endorsement", b"junk"), at=LIAR)
    with pytest.raises(KeyquorumError):
        await server.sealing_keys.get("key-1", 9)
    assert await server.database.read(lambda session: set(session.scalars(select(EndorsementRow.epoch)))) == {1}
