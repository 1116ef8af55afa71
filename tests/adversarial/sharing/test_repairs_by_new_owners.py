"""Heirs and members repair a rewrapped data set with a file of an erased epoch, and sign no header of the store."""

import shutil
from contextlib import suppress
from functools import partial

import pytest
from sqlalchemy import delete

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.key_release import open_header
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.data.store import Store
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.datasets.header import DataSetHeader, make_header
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.bed.lies import rewrite_stored_data_sets
from tests.support.keys.earlier_quorums import bobs_profile, kept, with_bob
from tests.support.keys.held_requests import rotate
from tests.support.restores.data import _destroy
from tests.support.rights.services import owners
from tests.support.rights.stored_data import seal

__all__ = ["owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def inherit(owners, alice, folder, *, is_false):
    """A retired identity's file of epoch 2. The store has no blocks, and that identity's header of epoch 3."""
    old, scene = owners.new("alice"), owners.scene
    await owners.transfer(old, owners.alice)
    await rotate(scene)
    to = await alice.key_export("key-1")
    (folder / "plain").write_text("x")
    sealer = Sealer(describe(to, old, "d", "personal", ""), to, old.identity, silent)
    real = sealer.seal(folder / "plain", folder / "d.kqs")
    key = bytes(32) if is_false else await open_header(alice._session, real, silent)
    await rotate(scene)
    later = make_header(real.description, key, await alice.key_export("key-1"), old.identity)
    store = partial(catalogue.announce, later, 1 << 30, 1, may_replace=True, unfinished=())
    await scene.running.server.database.write(store)
    return folder / "d.kqs"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("state", ["destroyed", "hidden"])
async def test_an_heir_signs_no_header_from_the_coordinator(owners, tmp_path, monkeypatch, state):
    scene, signed, honest = owners.scene, [], DataSetHeader.signed_by
    async with connect(scene) as alice:
        file = await inherit(owners, alice, tmp_path, is_false=True)
        if state == "destroyed":
            await _destroy(scene, 2)
        else:
            await scene.running.server.database.write(lambda each: each.execute(delete(KeyRow).filter_by(epoch=2)))
        monkeypatch.setattr(DataSetHeader, "signed_by", lambda self, by: signed.append(self.epoch) or honest(self, by))
        with suppress(KeyquorumError):
            await alice.data_push(file)
        assert 3 not in signed
        assert (await Store(alice._session).get("d")).header.signer != owners.alice.identity.public


async def test_an_heir_repairs_what_a_retired_identity_has_rewrapped(owners, tmp_path):
    async with connect(owners.scene) as alice:
        file = await inherit(owners, alice, tmp_path, is_false=False)
        await _destroy(owners.scene, 2)
        assert (await alice.data_push(file, verify=True)).complete
        assert all(kept(owners.scene, 3))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("pusher", ["owner", "member"])
async def test_a_team_repairs_what_a_member_has_rewrapped(scene, tmp_path, pusher):
    await rotate(scene)
    async with connect(scene) as alice:
        await alice.team_add("bob", until="1d", identity=scene.committee.folder / "bob.pub.json")
        old = seal(scene, await alice.key_export("key-1"), tmp_path)
        await rotate(scene)
        real = read_sealed(old)
        key = await open_header(alice._session, real, silent)
        async with bobs_profile(scene, 'acts_for = "alice"\n') as bob:
            signer = (await bob._session.unlocked("owner")).identity
            await Store(bob._session).announce(
                make_header(real.description, key, await bob.key_export("key-1"), signer)
            )
            await _destroy(scene, 2)
            assert (await (alice if pusher == "owner" else bob).data_push(old, verify=True)).complete
    assert all(kept(scene, 3))


async def test_a_repair_does_not_end_with_the_erased_header(scene, tmp_path):
    await rotate(scene)
    async with connect(scene) as alice:
        old = seal(scene, await alice.key_export("key-1"), tmp_path)
        await rotate(scene)
        await alice.rewrap(new := shutil.copy(old, tmp_path / "new.kqs"))
        await alice.data_push(new)
        await _destroy(scene, 2)
        headers = [read_sealed(new)]

        def edit(stored):
            stored.header = (headers.pop() if headers else read_sealed(old)).encoded

        rewrite_stored_data_sets(scene, edit)
        await fails(Reason.EPOCH, alice.data_push(old))
