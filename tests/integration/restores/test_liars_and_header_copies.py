"""After a restore, neither a lying custodian nor a stolen TLS key spoils a data set. Clients check a header's copy."""

from functools import partial
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import Store
from keyquorum_coordinator.api.data_store import DataStoreService
from keyquorum_coordinator.data import catalogue
from keyquorum_core.changes.epochs import ERASED, epoch_topic
from keyquorum_core.changes.transfers import retired
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import data_store_pb2 as pb
from tests.support.keys.earlier_quorums import bobs_profile, kept, member, with_bob
from tests.support.keys.erasures import DOWN
from tests.support.keys.held_requests import rotate
from tests.support.keys.live_cluster import connect, fails, scene, upgraded_cluster
from tests.support.restores.data import (
    _destroy,
    lie,
    lost,
    moved,
    pushed,
    recover,
    restore,
    stored_epoch,
    without_timers,
)
from tests.support.rights.services import owners
from tests.support.rights.stored_data import announce
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["lost", "moved", "owners", "scene", "upgraded_cluster", "with_bob", "without_timers"]
pytestmark = pytest.mark.slow


async def test_one_custodian_neither_invents_nor_hides_an_erasure(scene, moved, monkeypatch):
    await _destroy(scene, 2)
    lie(scene, monkeypatch, {epoch_topic("key-1", 2): "", epoch_topic("key-1", 3): ERASED})
    await restore(scene, moved)
    assert await recover(scene)
    assert await stored_epoch(scene, moved) == 3


async def test_a_denied_erasure_lets_no_copy_hide_a_good_one(scene, tmp_path, monkeypatch):
    backup = await pushed(scene, tmp_path)
    async with connect(scene) as alice:
        await alice.data_rewrap("d")
        await alice.data_pull("d", tmp_path / "3.kqs")
        await rotate(scene)
        await alice.data_rewrap("d")
    await restore(scene, backup)
    async with connect(scene) as alice:
        await alice.data_push(tmp_path / "3.kqs")
    await rotate(scene)
    await _destroy(scene, 2)
    await restore(scene, backup)
    monkeypatch.setattr("keyquorum_coordinator.ceremonies.destroy.Destroying._finish", AsyncMock(side_effect=DOWN))
    await refusal(_destroy(scene, 4))
    with monkeypatch.context() as patch:
        lie(scene, patch, {epoch_topic("key-1", 4): ""}, one_away=True)
        await recover(scene)
    assert await recover(scene)
    assert await stored_epoch(scene, backup) == 3


async def test_a_denied_second_transfer_lets_no_former_member_hide_a_copy(scene, owners, tmp_path, monkeypatch):
    backup, real, carl = await pushed(scene, tmp_path), read_sealed(tmp_path / "d.kqs"), owners.new("carl")
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        to = await alice.key_export("key-1")
        false = make_header(real.description, bytes(32), to, await member(scene, alice, bob))
        await owners.transfer(owners.alice, carl)
        await owners.transfer(carl, dora := owners.new("dora"))
    copy = make_header(real.description, b"k" * 32, to, dora.identity)
    await restore(scene, backup)
    server = scene.running.server
    server._objects.put(f"headers/{real.digest}/3", copy.encoded)
    await server.database.write(partial(catalogue.forget, real.digest))
    async with connect(scene) as thief:
        with monkeypatch.context() as patch:
            lie(scene, patch, {retired(carl.identity.public.fingerprint): ""}, one_away=True)
            await fails(Reason.NO_QUORUM, announce(thief, false))
        lie(scene, monkeypatch, {retired(carl.identity.public.fingerprint): ""})
        await fails(Reason.DELEGATION, announce(thief, false))


async def test_a_tls_key_gets_no_url_to_overwrite_a_data_set_that_the_database_lacks(scene, lost, monkeypatch):
    monkeypatch.setattr(type(scene.running.server._objects), "signed_url", lambda _, path, write: path)
    async with connect(scene) as thief:
        stub, name = Store(thief._session)._stub, pb.DataSetName(name=lost.digest)
        await stub.Announce(pb.AnnounceDataRequest(header=(await stub.Get(name)).header))
        block = (await stub.ListBlocks(name)).blocks[0]
        block.data_set = lost.digest
        assert not (await stub.Locate(pb.LocateBlockRequest(block=block, write=True, sends_check=True))).url


async def test_a_false_copy_from_the_coordinator_releases_no_epoch(scene, lost, tmp_path, monkeypatch, caplog):
    await rotate(scene)
    await _destroy(scene, 2)
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        about, signer = read_sealed(tmp_path / "d.kqs").description, (await bob._session.unlocked("owner")).identity
        false = make_header(about, bytes(32), await alice.key_export("key-1"), signer)
        monkeypatch.setattr(DataStoreService, "_lost", AsyncMock(return_value=false))
        await fails(Reason.UNKNOWN_OWNER, alice.data_push(tmp_path / "d.kqs"))
        await member(scene, alice, bob)
        await fails(Reason.STATE, alice.data_rewrap(lost.digest))
        await fails(Reason.DIGEST, alice.data_remove("ab" * 32, force=True))
        await alice.data_push(tmp_path / "d.kqs")
    assert "someone else may have made the newest header" in caplog.text
    assert all(kept(scene, 3))
