"""What holds up an erasure, what an erasure interrupts, and what a collateral signer can store."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.data.sealed.sealing import describe
from keyquorum.data.store import Store
from keyquorum_coordinator.storage.collateral_table import CollateralRow
from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from keyquorum_custodian.offload import at_once
from keyquorum_custodian.server.calls import restore
from keyquorum_protos.v1.changes_pb2 import EnterChangeRequest, Question
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from keyquorum_protos.v1.collateral_pb2 import CollateralBundle
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.ceremonies import refused
from tests.support.jobs.changed_rules import change_rule, model, rewrap
from tests.support.keys.earlier_quorums import approved
from tests.support.keys.epochs import committee, five
from tests.support.keys.erasures import GIVER, erasing_steps, prepare
from tests.support.keys.held_requests import during
from tests.support.keys.notices import notice
from tests.support.rights.services import owners
from tests.support.rights.stored_data import announce
from tests.support.scenes.changes import enter
from tests.support.scenes.restoring import KEY
from tests.support.vendors.vendor_services import appoint

__all__ = ["committee", "five", "model", "owners", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def is_held_up(scene):
    """Whether the schedule leaves epoch 1 alone after its retention."""
    server = scene.running.server
    server.tending.notices.changed()
    return await server.tending._needed(await server.ceremonies.key("key-1", 1), 0)


async def test_the_owner_removes_an_invented_data_set_that_holds_up_an_erasure(owners):
    invented = owners.new("alice")
    async with connect(owners.scene) as alice:
        to = await alice.key_export("key-1")
        await alice.key_rotate("key-1")
        about = replace(describe(to, invented, "d", "personal", ""), body_size=1000)
        header = make_header(about, bytes(32), to, invented.identity)
        await announce(alice, header)
        assert await is_held_up(owners.scene)
        assert len(await alice.data_sets()) == 1
        await alice.data_remove(header.digest)
        assert not await is_held_up(owners.scene)


async def test_only_operators_overrule_the_notice_of_an_invented_identity(scene):
    content = notice(scene.committee, Identity.generate(), "alice", "register", ["ab" * 32])
    async with connect(scene) as alice:
        await alice.key_rotate("key-1")
        stub = ChangesStub(Store(alice._session).connection.channel)
        await stub.Enter(EnterChangeRequest(content=content, question=Question(nonce="ab" * 16)))
        await alice.data_deregister("key-1", 1, None)
        assert await is_held_up(scene)
        await approved(scene, alice.key_destroy("key-1", 1))
        assert not await is_held_up(scene)


async def test_a_services_header_of_another_epoch_holds_up_no_erasure(scene, model):
    async with connect(scene) as alice:
        await approved(scene, alice.key_rotate("key-1"))
        await alice.service_create(model, key="key-1", until="1d")
    await change_rule(scene, 3)
    assert await is_held_up(scene)
    assert await rewrap(scene) == (1, 2)
    async with connect(scene) as alice:
        await alice.data_deregister("key-1", 1, None)
    assert not await is_held_up(scene)


async def test_bundles_for_invented_workers_displace_only_each_other(scene, monkeypatch):
    monkeypatch.setattr("keyquorum_coordinator.api.collateral._MAX_UNSEEN", 2)
    server, signer, now = scene.running.server, Identity.generate(), int(scene.committee.clock())
    appointed = appoint(signer, [each.identity for each in scene.committee.operators], now)
    await server.database.write(lambda session: session.add(CollateralRow(audience="worker:real", seen_at=now)))
    for version, audience in enumerate([CUSTODIANS, "worker:real", "worker:a", "worker:b", "worker:c"], 1):
        envelope = sign_bundle(audience, {}, appointed, signer, version=version, now=now)
        await server.collateral.Publish(CollateralBundle(envelope=envelope), None)
    stored = await server.database.read(lambda session: {row.audience for row in session.query(CollateralRow)})
    assert stored == {CUSTODIANS, "worker:real", "worker:b", "worker:c"}


@pytest.mark.quick
def test_an_erasure_between_pieces_of_seeds_is_a_refusal(five, monkeypatch):
    repair, destroy = prepare(five)
    repair.propose()
    monkeypatch.setattr("keyquorum_custodian.keystore.records._PIECE", 1)
    steps = erasing_steps(five, GIVER, destroy, "_nothing", five.ids)
    refused(Reason.KEY_STATE, at_once, steps.give(repair.id, repair.request))


def test_a_backup_fails_if_seeds_that_it_has_read_are_erased(five):
    _, destroy = prepare(five)

    def erase():
        enter(five, merge(list(destroy.consents.values())))
        assert destroy.erase_one(GIVER)

    async def back_up():
        service = restore.BackupsService(five.nodes[GIVER], during("_add", erase))
        return [each async for each in service._pieces([KEY.public])]

    refused(Reason.STATE, asyncio.run, back_up())
    assert asyncio.run(back_up())
