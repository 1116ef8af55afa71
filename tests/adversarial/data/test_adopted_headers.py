"""An owner has signed, granted or stored a false header. Its later commands must not build on that."""

from unittest.mock import AsyncMock

import pytest
from sqlalchemy import update

from keyquorum.cluster.progress import silent
from keyquorum.data.ledger_changes import DataSetChanges, Naming
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.key_release import open_header
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.data.store import Store
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.store_api import DataStoreService
from keyquorum_core.changes.owners import ListedVersion
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.keys.earlier_quorums import (
    bobs_profile,
    find_header,
    kept,
    member,
    push,
    show_header,
    warnings,
    with_bob,
)
from tests.support.keys.former_members import (
    refusals_of_a_previous_owners_header,
)
from tests.support.rights.services import owners

__all__ = ["owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow
AS_ALICE = 'acts_for = "alice"\n'


async def test_a_push_mends_a_header_of_the_same_epoch(scene, tmp_path, caplog):
    async with connect(scene) as alice, bobs_profile(scene, AS_ALICE) as bob:
        await push(scene, alice, tmp_path)
        await alice.team_add("bob", until="1d", actions="store")
        store, me = Store(bob._session), await bob._session.unlocked("owner")
        false = make_header(
            (await store.get("d")).header.description, bytes(32), await bob.key_export("key-1"), me.identity
        )
        await store.announce(false, rewrapped=True)
        await alice.team_remove("bob")
        caplog.clear()
        await alice.data_push(tmp_path / "d.kqs", verify=True)
        assert not warnings(caplog)
        assert (await find_data(alice._session, "d")).encoded == read_sealed(tmp_path / "d.kqs").encoded


async def test_a_grant_enters_no_key_that_a_member_has_named(scene, tmp_path, monkeypatch, caplog):
    async with connect(scene) as alice, bobs_profile(scene) as bob:

        async def unlisted(_, header, *__):
            return Naming(ListedVersion(1, header.digest), was_used=False)

        with monkeypatch.context() as patch:  # as release 0.2 pushed
            patch.setattr(DataSetChanges, "name", unlisted)
            await push(scene, alice, tmp_path)
        signer, real = await member(scene, alice, bob), read_sealed(tmp_path / "d.kqs")
        key = await open_header(alice._session, real, silent)
        await alice.key_create("key-2")
        false = make_header(real.description, key, await alice.key_export("key-2"), signer)

        with find_header(scene, false):
            await alice.grant_create(real.digest, to="bob", until="1d", unrestricted=True)
        assert (await alice.data_push(tmp_path / "d.kqs")).key_id == "key-1"
        await fails(Reason.UNKNOWN_KEY, (await DataSetChanges.of(alice._session)).name(false))


async def test_the_owners_signature_does_not_change_the_key(scene, tmp_path, monkeypatch, caplog):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        signer, real = await member(scene, alice, bob), read_sealed(tmp_path / "d.kqs")
        key = await open_header(alice._session, real, silent)
        await alice.key_create("key-2")
        false = make_header(real.description, key, await alice.key_export("key-2"), signer)
        with show_header(scene, false):
            await alice.data_pull("d", tmp_path / "c.kqs")
        await alice.key_rotate("key-2")
        await alice.rewrap(tmp_path / "c.kqs")
        takes_any_key(monkeypatch)
        await fails(Reason.UNKNOWN_KEY, alice.data_push(tmp_path / "c.kqs"))
        await alice.key_rotate("key-2")
        await fails(Reason.UNKNOWN_KEY, alice.data_rewrap("d"))


async def test_an_heirs_push_of_the_real_file_keeps_its_epoch(owners, tmp_path, caplog):
    old, scene = owners.new("alice"), owners.scene
    await owners.transfer(old, owners.alice)
    async with connect(scene) as alice:
        to = await alice.key_export("key-1")
        (tmp_path / "p").write_text("x")
        real = Sealer(describe(to, old, "d", "personal", ""), to, old.identity, silent).seal(
            tmp_path / "p", tmp_path / "d.kqs"
        )
        await alice.data_push(tmp_path / "d.kqs")
        await alice.key_rotate("key-1")
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), old.identity)
        with show_header(scene, false):
            await alice.data_pull("d", tmp_path / "c.kqs")
        await alice.data_push(tmp_path / "c.kqs")
        assert all(kept(scene, 1))
        show_header(scene, real, once=True)
        caplog.clear()
        await alice.data_push(tmp_path / "d.kqs")
        assert "also keeps epoch 1" in warnings(caplog)[-1]
        assert all(kept(scene, 1))


def takes_any_key(patch):
    honest = catalogue.announce

    def announce(header, quota, now, session, **more):
        session.execute(update(catalogue.DataSetRow).values(key_id=header.key_id))
        return honest(header, quota, now, session, **more)

    patch.setattr(catalogue, "announce", announce)


async def test_a_push_of_a_colleagues_file_warns_of_another_header(owners, tmp_path, caplog):
    scene = owners.scene
    async with connect(scene) as alice, bobs_profile(scene, AS_ALICE) as bob:
        signer = await member(scene, alice, bob, removed=False)
        (tmp_path / "p").write_text("x")
        await bob.encrypt("key-1", tmp_path / "p", tmp_path / "d.kqs", name="d", classification="personal")
        await bob.data_push(tmp_path / "d.kqs")
        false = make_header(
            read_sealed(tmp_path / "d.kqs").description, bytes(32), await bob.key_export("key-1"), signer
        )
        await Store(bob._session).announce(false)
        await alice.team_remove("bob")
        caplog.clear()
        await alice.data_push(tmp_path / "d.kqs", verify=True)
        assert "keeps another header" in warnings(caplog)[0]
        assert (await find_data(alice._session, "d")).encoded == false.encoded


async def test_a_push_does_not_sign_a_givers_header_of_own_data(owners, tmp_path, monkeypatch):
    monkeypatch.setattr(DataStoreService, "_may_still_store", AsyncMock(return_value=True))  # a hostile coordinator
    monkeypatch.setattr("keyquorum_coordinator.admin.revocations.RevocationsInForce.check_signer", AsyncMock())
    scene, old = owners.scene, owners.new("alice")
    async with connect(scene) as alice:
        await alice.team_add("bob", until="1d", identity=old.identity.public.fingerprint)
        await alice.team_remove("bob")
        await owners.transfer(old, owners.alice)
        await push(scene, alice, tmp_path)
        real = read_sealed(tmp_path / "d.kqs")
        await alice.key_rotate("key-1")
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), old.identity)
        assert (await Store(alice._session).announce(false)).header.signer == old.identity.public
        with pytest.raises(KeyquorumError, match="not made with the key"):
            await alice.data_rewrap("d")


async def test_a_retired_key_cannot_take_a_name_that_a_member_has_pushed(owners, tmp_path, monkeypatch):
    errors = await refusals_of_a_previous_owners_header(owners, tmp_path, monkeypatch)
    assert [error.reason for error in errors] == [Reason.NOT_FOUND] * 2
