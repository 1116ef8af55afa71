"""A former member signs a header with a false key, and the coordinator shows it as the stored one."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

import keyquorum
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.key_release import open_header
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.data.store import Store
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_coordinator.data.store_api import DataStoreService
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.crypto.hpke import RecipientKey, suite_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import DataSetHeader, make_header
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.bed.lies import (
    rewrite_stored_data_sets,
)
from tests.support.custodian import PASSPHRASE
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
from tests.support.rights.services import owners
from tests.support.scenes.changes import owners_change

__all__ = ["owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("epoch", [1, 2])
async def test_a_removed_member_spoils_no_rewrap_of_a_stored_data_set(scene, tmp_path, epoch):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        keys = {1: await alice.key_export("key-1")}
        await alice.team_add("bob", until="1d", identity=scene.committee.folder / "bob.pub.json")
        await alice.team_remove("bob")
        await push(scene, alice, tmp_path)  # after the removal
        await alice.key_rotate("key-1")
        keys[2] = await alice.key_export("key-1")
        real, signer = read_sealed(tmp_path / "d.kqs"), (await bob._session.unlocked("owner")).identity
        true_key = await open_header(alice._session, real, silent)
        show_header(scene, make_header(real.description, bytes(32), keys[epoch], signer), once=True)
        with pytest.raises(KeyquorumError, match="not made with the key"):
            await alice.data_rewrap("d")
        assert all(dependents(each.keystore, "key-1", 1) for each in scene.committee.nodes.values())
        show_header(scene, make_header(real.description, true_key, keys[1], signer), once=True)
        assert (await alice.data_rewrap("d")).epoch == 2


async def seal(scene, alice, folder):
    (folder / "plain").write_text("x")
    owner = {"identity": scene.committee.folder / "alice.key.json", "passphrase": PASSPHRASE}
    to = await alice.key_export("key-1")
    keyquorum.seal(folder / "plain", folder / "d.kqs", to=to, name="d", classification="personal", **owner)
    return read_sealed(folder / "d.kqs")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lies", [True, False])
async def test_a_push_registers_its_epoch(scene, tmp_path, caplog, lies):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        signer = await member(scene, alice, bob)
        real = await seal(scene, alice, tmp_path)
        await alice.key_rotate("key-1")
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), signer)
        caplog.clear()
        with show_header(scene, false) if lies else nullcontext():
            await alice.data_push(tmp_path / "d.kqs")
        assert (await alice.data_set("d")).epoch == 1
        others = [each for each in warnings(caplog) if "which is retired" not in str(each)]
        assert (bool(others), all(kept(scene, 1))) == (lies, True)


async def test_pull_and_push_keep_the_real_epoch(scene, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(DataStoreService, "_may_still_store", AsyncMock(return_value=True))  # a hostile coordinator
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        signer = await member(scene, alice, bob)
        await push(scene, alice, tmp_path)
        await alice.key_rotate("key-1")
        real = read_sealed(tmp_path / "d.kqs")
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), signer)
        caplog.clear()
        with show_header(scene, false):
            await alice.data_pull("d", tmp_path / "copy.kqs")
        assert all(kept(scene, 1))
        await alice.data_push(tmp_path / "copy.kqs", verify=True)
        assert "also keeps epoch 1" in warnings(caplog)[0]
        assert all(kept(scene, 1))


async def test_an_unfinished_upload_of_a_member_cannot_move(scene, tmp_path):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        signer = await member(scene, alice, bob, removed=False)
        real = await seal(scene, alice, tmp_path)
        key = await open_header(alice._session, real, silent)
        await Store(alice._session).announce(
            make_header(real.description, key, await alice.key_export("key-1"), signer)
        )
        await alice.key_rotate("key-1")
        with pytest.raises(KeyquorumError, match="Finish the push"):
            await alice.data_rewrap(real.digest)


async def test_a_header_that_needs_a_corrupt_custodian_is_replaced(scene, tmp_path, monkeypatch, caplog):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        signer = await member(scene, alice, bob)
        real = read_sealed(tmp_path / "d.kqs")
        key = await open_header(alice._session, real, silent)  # bob has kept it from his time as a member
        await alice.key_rotate("key-1")
        to = await alice.key_export("key-1")
        own = RecipientKey.generate(suite_of(to.publics[0]))
        bad = SimpleNamespace(key_id=to.key_id, epoch=2, publics=[own.public, *to.publics[1:]])
        false = make_header(real.description, key, bad, signer)
        honest = DataSetHeader.open_parts

        def open_parts(self, keys):  # only the one custodian with seeds 0 and 1 is corrupt
            if self.encoded == false.encoded and set(keys) == {0, 1}:
                keys = {**keys, 0: own}
            return honest(self, keys)

        assert all(kept(scene, 1))
        caplog.clear()
        with monkeypatch.context() as patch, show_header(scene, false, once=True):
            patch.setattr(DataSetHeader, "open_parts", open_parts)
            assert (await alice.data_rewrap("d")).epoch == 2
        assert (await find_data(alice._session, "d")).signer == real.signer


async def test_a_grantee_pulls_no_strangers_header(scene, tmp_path, caplog):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        await alice.grant_create("d", to="bob", until="1d", decrypt=True)
        real, stranger = read_sealed(tmp_path / "d.kqs"), Identity.generate()
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), stranger)

        caplog.clear()
        with find_header(scene, false), pytest.raises(KeyquorumError, match="stranger"):
            await bob.data_pull("alice/d", tmp_path / "c.kqs")


async def test_an_heirs_own_signature_does_not_pass_a_false_key(owners, tmp_path, caplog):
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
        caplog.clear()
        await alice.data_push(tmp_path / "c.kqs")
        with pytest.raises(KeyquorumError, match="not made with the key"):
            await alice.data_rewrap("d")
        rewrite_stored_data_sets(scene, lambda stored: stored.ClearField("complete"))
        with pytest.raises(KeyquorumError, match="cannot be checked"):
            await alice.data_rewrap("d")


async def test_the_coordinator_cannot_invent_what_another_owners_name_means(owners, tmp_path):
    scene, fake = owners.scene, owners.new("alice")
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        await alice.grant_create("d", to="bob", until="1d", decrypt=True)
        to = await alice.key_export("key-1")
        false = Sealer(describe(to, fake, "d", "personal", ""), to, fake.identity, silent).seal(
            tmp_path / "plain", tmp_path / "f.kqs"
        )
        value = DataSetValue(owner="alice", identity=fake.identity.public, name="d", digest=false.digest)
        await owners.enter(owners_change(owners.committee, fake.identity, value))

        find_header(scene, false)
        with pytest.raises(KeyquorumError, match="stranger"):
            await find_data(bob._session, "alice/d")
