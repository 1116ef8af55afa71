"""After a restore, a header's copy is removed and rewrapped like an entry, and a retired heir replaces nothing."""

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import Store
from keyquorum_core.changes.transfers import retired
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_protos.v1.data_store_pb2 import DataSetName
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.held_requests import rotate
from tests.support.keys.live_cluster import connect, fails, scene, upgraded_cluster
from tests.support.restores.data import lost, moved, objects, pushed, restore, stored_epoch, without_timers
from tests.support.rights.services import owners
from tests.support.rights.stored_data import announce

__all__ = ["lost", "moved", "owners", "scene", "upgraded_cluster", "with_bob", "without_timers"]
pytestmark = pytest.mark.slow


async def test_only_a_signed_removal_deletes_a_data_set_that_the_database_lacks(scene, lost):
    before = objects(scene, lost.digest)
    async with connect(scene) as alice:
        store = Store(alice._session)
        with pytest.raises(KeyquorumError):
            await store.connection.unary(store._stub.Remove, DataSetName(name=lost.digest))
        assert objects(scene, lost.digest) == before
        await alice.data_remove(lost.digest, force=True)
        assert not objects(scene, lost.digest)
        await fails(Reason.NOT_FOUND, alice.data_set(lost.digest))


async def test_a_rewrap_moves_the_copy_of_a_data_set_that_the_database_lacks(scene, lost):
    await rotate(scene)
    async with connect(scene) as alice:
        assert (await alice.data_rewrap(lost.digest)).epoch == 4
    assert [each.name for each in lost.copies.iterdir()] == ["4"]


async def test_a_former_member_hides_no_copy(scene, lost, tmp_path):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await alice.team_add("bob", until="1d", actions=["store"])
        about, signer = read_sealed(tmp_path / "d.kqs").description, (await bob._session.unlocked("owner")).identity
        false = make_header(about, bytes(32), await alice.key_export("key-1"), signer)
        await alice.team_remove("bob")
        await fails(Reason.DELEGATION, announce(alice, false))
        assert not await alice.data_sets()


async def test_a_retired_heir_replaces_no_header_while_no_quorum_answers(scene, owners, tmp_path, monkeypatch):
    backup, real, carl = await pushed(scene, tmp_path), read_sealed(tmp_path / "d.kqs"), owners.new("carl")
    async with connect(scene) as alice:
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), carl.identity)
    await owners.transfer(owners.alice, carl)
    await owners.transfer(carl, owners.new("dora"))
    await restore(scene, backup)
    changes = scene.running.server.changes
    ask = changes.ask

    async def without_second_transfer(question, *args, **options):
        answer = await ask(question, *args, **options)
        if retired(false.signer.fingerprint).tag in question.topics:
            answer.statements.clear()
        return answer

    monkeypatch.setattr(changes, "ask", without_second_transfer)
    async with connect(scene) as alice:
        await fails(Reason.NO_QUORUM, announce(alice, false))
    assert await stored_epoch(scene, backup) == 2
