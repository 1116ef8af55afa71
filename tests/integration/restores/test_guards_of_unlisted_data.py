"""A data set that only the object store has is protected like one that the database lists."""

from functools import partial
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.store import Store
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.header_copies import HeaderCopies
from keyquorum_core.datasets.header import DataSetHeader, make_header
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_protos.v1.data_store_pb2 import AnnounceDataRequest
from tests.support.keys.earlier_quorums import bobs_profile, member, with_bob
from tests.support.keys.live_cluster import connect, fails, scene, upgraded_cluster
from tests.support.restores.data import lost, moved, objects, restore, without_timers
from tests.support.rights.services import owners
from tests.support.rights.stored_data import announce

__all__ = ["lost", "moved", "owners", "scene", "upgraded_cluster", "with_bob", "without_timers"]
pytestmark = pytest.mark.slow

FOR_ALICE = 'acts_for = "alice"\n'


def copy_of(lost):
    return DataSetHeader.open((lost.copies / "3").read_bytes())


def remove(client, header):
    return Store(client._session).remove(header, 0)


async def test_a_member_with_another_key_deletes_nothing(scene, lost):
    before, real = objects(scene, lost.digest), copy_of(lost)
    async with connect(scene) as alice, bobs_profile(scene, FOR_ALICE) as bob:
        await alice.key_create("key-2")
        await alice.team_add("bob", until="1d", actions=["store"], keys=["key-2"])
        signer = (await bob._session.unlocked("owner")).identity
        false = make_header(real.description, bytes(32), await alice.key_export("key-2"), signer)
        await fails(Reason.DELEGATION, remove(bob, real))
        await fails(Reason.EXISTS, announce(bob, false))
    assert objects(scene, lost.digest) == before


async def test_other_owners_and_members_with_limits_change_nothing(scene, lost):
    before, real = objects(scene, lost.digest), copy_of(lost)
    async with bobs_profile(scene) as bob:
        await fails(Reason.NOT_FOUND, bob.data_set(lost.digest))
        await fails(Reason.UNKNOWN_OWNER, announce(bob, real))
        await remove(bob, real)
    for limit in {"names": ["other"]}, {"classifications": ["other"]}, {"actions": ["decrypt"]}:
        async with connect(scene) as alice, bobs_profile(scene, FOR_ALICE) as bob:
            await alice.team_add("bob", until="1d", **limit)
            await fails(Reason.DELEGATION, announce(bob, real))
            await fails(Reason.DELEGATION, remove(bob, real))
    assert objects(scene, lost.digest) == before


async def test_a_retired_owner_hides_no_copy(scene, owners, moved):
    async with connect(scene) as alice:
        to = await alice.key_export("key-1")
    false = make_header(copy_of(moved).description, bytes(32), to, owners.alice.identity)
    await owners.transfer(owners.alice, owners.new("carl"))
    await restore(scene, moved)
    await scene.running.server.database.write(partial(catalogue.forget, moved.digest))
    async with connect(scene) as alice:
        store, request = Store(alice._session), AnnounceDataRequest(header=false.encoded)
        await fails(Reason.UNKNOWN_OWNER, store.connection.unary(store._stub.Announce, request))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("call", [announce, remove])
async def test_a_failing_store_is_not_taken_for_one_without_a_copy(scene, lost, monkeypatch, call):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        signer = await member(scene, alice, bob)
        false = make_header(copy_of(lost).description, bytes(32), await alice.key_export("key-1"), signer)
        monkeypatch.setattr(HeaderCopies, "_read", AsyncMock(side_effect=UnavailableError(Reason.STORAGE, "down")))
        await fails(Reason.STORAGE, call(alice, false))
