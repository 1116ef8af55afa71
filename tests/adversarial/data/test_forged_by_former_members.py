"""The coordinator shows a former member's header in every answer."""

from types import SimpleNamespace

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.key_release import open_header
from keyquorum.data.store import Store
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_core.crypto.hpke import RecipientKey, suite_of
from keyquorum_core.datasets.header import DataSetHeader, make_header
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.keys.earlier_quorums import (
    bobs_profile,
    kept,
    member,
    push,
    show_header,
    warnings,
    with_bob,
)
from tests.support.keys.former_members import (
    everywhere,
    forge,
    refusals_of_a_former_members_header,
)
from tests.support.rights.services import owners

__all__ = ["owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def test_list_and_show_confirm_names(scene, tmp_path, monkeypatch, caplog):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        signer = await member(scene, alice, bob)
        await push(scene, alice, tmp_path)
        false = await forge(alice, signer, tmp_path)
        caplog.clear()
        await alice.data_sets()
        assert not warnings(caplog)
        with monkeypatch.context() as patch:
            everywhere(patch, false)
            await alice.data_sets()
            assert "what these names mean: d." in warnings(caplog)[0]
            for call in (alice.data_set, alice.data_rewrap, lambda x: find_data(alice._session, x)):
                with pytest.raises(KeyquorumError, match="another data set"):
                    await call("d")
            with pytest.raises(KeyquorumError, match="another data set"):
                await alice.grant_create(false.digest, to="bob", until="1d", unrestricted=True)
        everywhere(monkeypatch, false, complete=False)
        with pytest.raises(KeyquorumError, match="another data set"):
            await alice.data_set("d")


async def test_a_rewrap_makes_new_parts_within_one_epoch(scene, tmp_path, monkeypatch, caplog):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        signer, real = await member(scene, alice, bob), read_sealed(tmp_path / "d.kqs")
        key = await open_header(alice._session, real, silent)  # kept from the time as a member
        await alice.key_rotate("key-1")
        to = await alice.key_export("key-1")
        own = RecipientKey.generate(suite_of(to.publics[0]))
        bad = SimpleNamespace(key_id=to.key_id, epoch=2, publics=[own.public, *to.publics[1:]])
        false, honest = make_header(real.description, key, bad, signer), DataSetHeader.open_parts

        def open_parts(self, keys):
            return honest(self, {**keys, 0: own} if self.encoded == false.encoded and set(keys) == {0, 1} else keys)

        caplog.clear()
        with monkeypatch.context() as patch, show_header(scene, false):
            patch.setattr(DataSetHeader, "open_parts", open_parts)
            with pytest.raises(KeyquorumError, match="keeps another header"):
                await alice.data_rewrap("d")
        assert all(kept(scene, 1))
        stored = await find_data(alice._session, "d")
        assert (stored.epoch, stored.signer) == (2, real.signer)
        assert await open_header(alice._session, stored, silent) == key


async def test_a_rewrap_stays_with_the_key_in_the_ledger(scene, tmp_path, caplog):

    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        signer, real = await member(scene, alice, bob), read_sealed(tmp_path / "d.kqs")
        key = await open_header(alice._session, real, silent)
        await alice.key_create("key-2")
        false = make_header(real.description, key, await alice.key_export("key-2"), signer)
        await alice.key_rotate("key-1")
        await alice.key_rotate("key-2")
        show_header(scene, false)
        for name in ("d", real.digest):
            with pytest.raises(KeyquorumError, match="for another key"):
                await alice.data_rewrap(name, to_epoch=2)


async def test_the_store_takes_a_rewrapped_header_of_the_same_epoch(scene, tmp_path):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        signer, real = await member(scene, alice, bob, removed=False), read_sealed(tmp_path / "d.kqs")
        key = await open_header(alice._session, real, silent)
        await alice.key_rotate("key-1")
        await Store(alice._session).announce(
            make_header(real.description, key, await alice.key_export("key-1"), signer)
        )
        await alice.data_rewrap("d")
        assert (await find_data(alice._session, "d")).signer == real.signer


async def test_a_former_member_cannot_take_an_inherited_name(owners, tmp_path, monkeypatch, caplog):
    errors = await refusals_of_a_former_members_header(owners, tmp_path, monkeypatch, caplog)
    assert [error.reason for error in errors] == [Reason.NOT_FOUND] * 2
