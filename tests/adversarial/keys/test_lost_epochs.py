"""Every custodian has lost an epoch, and the coordinator has no row for it. The cluster returns to service."""

import asyncio
from unittest.mock import Mock

import pytest
from sqlalchemy import delete, update

from keyquorum_coordinator.admin.ceremonies import lost_epochs
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity, peek_payload, sign_many
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_custodian.drills.faults import faults_of
from keyquorum_custodian.server.calls import description
from tests.support.bed.cluster import connect, fails, running_cluster
from tests.support.keys.erasures import approved

__all__ = ["running_cluster"]
pytestmark = pytest.mark.slow


@pytest.fixture
async def scene(running_cluster):
    await running_cluster.generate("bird", policy=KeyPolicy(canary=True))
    return running_cluster


def lose(scene):
    for node in scene.committee.nodes.values():
        faults_of(node).inject("ab" * 16, "bird", "lost", seconds=1)


async def execute(scene, statement):
    await scene.running.server.database.write(lambda session: session.execute(statement))


async def forget(scene):
    await execute(scene, delete(KeyRow).filter_by(key_id="bird"))


async def learn(scene):
    """A search finds nothing while custodians are slow or disagree. The next one would come after a minute."""
    server = scene.running.server
    async with asyncio.timeout(60):
        while ("bird", 1) not in {(each.key_id, each.epoch) for each in await server.ceremonies.keys()}:
            server.tending._learning._next_search = 0
            server.tending._pauses.clear()
            await server.tending.look()


async def states(client):
    return [(each.epoch, each.state) for each in await client.key_epochs("bird")]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("renew", [True, False])
async def test_the_keys_are_listed_again_and_operators_mend_the_key(scene, renew):
    lose(scene)
    await forget(scene)
    async with connect(scene) as client:
        await fails(Reason.NO_QUORUM, client.keys())
        await learn(scene)
        assert [each.key_id for each in await client.keys()] == ["bird", "key-1"]
        if renew:
            await approved(scene, client.key_rotate("bird", renew=True))
            assert await states(client) == [(2, "active"), (1, "retired")]
        await approved(scene, client.key_destroy("bird", 1))
        assert (await states(client))[-1] == (1, "destroyed")
        assert len(await client.keys()) == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("copy", ["missing", "false"])
async def test_an_earlier_epoch_is_learned_without_a_valid_stored_certificate(scene, copy):
    server = scene.running.server
    real = await server.ceremonies.key("bird")
    lose(scene)
    await approved(scene, scene.run(await scene.plan(CeremonyKind.GENERATE, "bird")))
    await execute(scene, delete(KeyRow).filter_by(key_id="bird", epoch=1))
    false = sign_many([Identity.generate()], CERTIFICATE_TYPE, peek_certificate(real.certificate).to_payload())
    damage = delete(ChangeRow) if copy == "missing" else update(ChangeRow).values(content=false)
    await execute(scene, damage.filter_by(digest=real.certificate_sha256))
    await learn(scene)
    async with connect(scene) as client:
        assert await states(client) == [(2, "active"), (1, "retired")]


async def test_one_custodian_neither_hides_nor_invents_a_lost_epoch(scene, monkeypatch):
    server, honest = scene.running.server, description._lacking
    liar = scene.committee.nodes[scene.committee.ids[0]]
    monkeypatch.setattr(description, "_lacking", lambda node: ["ghost/1", "bad"] if node is liar else honest(node))
    lose(scene)
    assert await lost_epochs.LostEpochs(server.fanout, server.changes).find(()) == {"bird": {1}}


async def test_an_idle_coordinator_asks_seldom_and_gets_no_list_twice(scene, monkeypatch):
    for name in scene.committee.ids:  # it also asks about a new key, until custodians have listed it
        await scene.probe(name)
    tending, read = scene.running.server.tending, Mock(wraps=lost_epochs._read_lacking)
    ask = Mock(wraps=scene.running.server.changes.ask)
    await tending.look()
    monkeypatch.setattr(lost_epochs, "_read_lacking", read)
    monkeypatch.setattr(scene.running.server.changes, "ask", ask)
    await tending.look()
    assert not ask.called
    tending._learning._next_search = 0
    await tending.look()
    assert (ask.call_count, read.call_count) == (1, 0)
    assert ask.call_args.args[0].known_lists


@pytest.mark.parametrize("damage", ["bytes", "signatures"])
async def test_a_damaged_certificate_is_replaced_by_that_of_the_custodians(running_cluster, damage):
    server = running_cluster.running.server
    payload = peek_payload(await server.ceremonies.certificate("key-1", 1), CERTIFICATE_TYPE, "certificate")
    false = b"damaged" if damage == "bytes" else sign_many([Identity.generate()], CERTIFICATE_TYPE, payload)
    await execute(running_cluster, update(KeyRow).values(certificate=false))
    async with connect(running_cluster) as client:
        with pytest.raises(KeyquorumError):
            await client.keys()
        await server.tending.look()
        assert [(each.key_id, each.state) for each in await client.keys()] == [("key-1", "active")]


async def test_a_damaged_certificate_of_a_retired_epoch_is_replaced_too(scene):
    server = scene.running.server
    real = await server.ceremonies.certificate("bird", 1)
    async with connect(scene) as client:
        await approved(scene, client.key_rotate("bird"))
    await execute(scene, update(KeyRow).filter_by(key_id="bird", epoch=1).values(certificate=b"damaged"))
    server.tending._learning._intact.clear()  # as after a start
    for name in scene.committee.ids:
        await scene.probe(name)
    await server.tending.look()
    assert peek_certificate(await server.ceremonies.certificate("bird", 1)) == peek_certificate(real)
    async with connect(scene) as client:
        assert await states(client) == [(2, "active"), (1, "retired")]
