"""Data sets, grants, services and teams outlast the coordinator's database."""

import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from sqlalchemy import delete, update

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import Store
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_coordinator.storage.objects import Objects
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import SealedBodyKey, sign_header
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import data_store_pb2 as pb
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.held_requests import rotate
from tests.support.restores.data import _destroy, moved, opened, restore, stored_epoch
from tests.support.restores.tables import database_of, lost, records, renumber, rewrite, start_with
from tests.support.rights.services import TERMS, folder
from tests.support.rights.stored_data import seal

__all__ = ["folder", "moved", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def settle(scene):
    while await scene.running.server.records.settle():
        pass


async def restart(scene, database, meanwhile=lambda: None):
    await start_with(scene.running, database, meanwhile)
    scene.operator = scene.running.caller("operator", "olga")


async def lists(scene):
    async with connect(scene) as alice, bobs_profile(scene, 'acts_for = "alice"\n') as bob:
        answers = await alice.data_sets(), await alice.grants(), await alice.services(), await bob.data_sets()
        answers += (await alice.key_epochs("key-1"),)
        return [[each.as_dict() for each in answer] for answer in answers]


@pytest.mark.quick
@pytest.mark.parametrize("database", ["none", pytest.param("older", marks=pytest.mark.release_check)])
async def test_no_list_changes(scene, folder, tmp_path, database):
    older = database_of(scene.running)
    await rotate(scene)
    async with connect(scene) as alice:
        await alice.data_push(seal(scene, await alice.key_export("key-1"), tmp_path))
        await alice.team_add("bob", until="1d")
        await alice.grant_revoke((await alice.grant_create("d", to="bob", until="1h", decrypt=True)).id)
        await alice.grant_create("d", to="bob", until="2h", decrypt=True)
        await alice.service_revoke((await alice.service_create(folder, **TERMS)).id)
        await alice.service_create(folder, **TERMS)
    before = await lists(scene)
    assert [len(each) for each in before] == [1, 2, 2, 1, 2]
    # The ends are in the ledger, also if the store has not got them.
    await settle(scene)

    def hide_the_ends():
        for kind, table in (("grant", "grants"), ("service", "services")):
            for file in records(scene.running, kind):
                rewrite(file, table, revoked=False)

    await restart(scene, older if database == "older" else None, hide_the_ends)
    assert await lists(scene) == before
    assert await opened(connect(scene), tmp_path) == "x"
    assert await lost(scene.running) == ""


async def test_a_rewrap_after_the_backup_outlasts_the_earlier_epoch(moved, tmp_path):
    scene = moved.scene
    await settle(scene)
    assert len(records(scene.running, "data-set")) == 1  # stolen seeds could open the earlier header
    await _destroy(scene, 2)
    await restore(scene, moved)
    assert await opened(connect(scene), tmp_path) == "x"


async def test_a_removal_after_the_backup_stays(moved):
    scene = moved.scene
    async with connect(scene) as alice:
        await alice.data_remove("d")
    await restore(scene, moved)
    async with connect(scene) as alice:
        assert not await alice.data_sets()
    assert await lost(scene.running) == ""


async def test_a_strangers_header_and_an_earlier_one_replace_no_good_one(moved, tmp_path):
    scene = moved.scene
    await settle(scene)
    (true,) = records(scene.running, "data-set")
    earlier = read_sealed(tmp_path / "d.kqs")
    strangers = sign_header(
        earlier.description, SealedBodyKey("key-1", 4, 1, bytes(48), bytes(64)), Identity.generate()
    )

    def plant():
        for number, header in ((5000, earlier), (5001, strangers)):
            rewrite(
                Path(shutil.copy(true, renumber(true, number))), "data_sets", header=header.encoded, epoch=header.epoch
            )

    await restart(scene, database_of(scene.running), plant)
    assert await stored_epoch(scene, moved) == 3
    assert "data set alice/d: a stranger has signed this header" in await lost(scene.running)


async def test_a_data_set_that_only_the_ledger_knows_is_named_until_it_is_pushed_again(scene, tmp_path):
    backup = database_of(scene.running)
    async with connect(scene) as alice:
        await alice.data_push(seal(scene, await alice.key_export("key-1"), tmp_path))
    await restart(scene, backup, lambda: shutil.rmtree(scene.running.config.store_place))
    assert "data set alice/d is in the ledger, but not in the store" in await lost(scene.running)
    async with connect(scene) as alice:
        assert any("alice/d" in each.text and each.critical for each in (await alice.status()).findings)
        await alice.data_push(tmp_path / "d.kqs")
    assert await lost(scene.running) == ""


async def test_a_rewrap_that_the_store_lacks_is_not_reported(moved, monkeypatch):
    scene = moved.scene
    await rotate(scene)
    monkeypatch.setattr(Objects, "put", Mock(side_effect=OSError("No space left on device")))
    async with connect(scene) as alice:
        store = Store(alice._session)
        await fails(Reason.STORAGE, alice.data_rewrap("d"))
        await fails(Reason.STORAGE, store.connection.unary(store._stub.Get, pb.DataSetName(name="d")))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("entry", ["earlier", "none"])
async def test_the_copy_of_a_header_from_release_3_is_entered(moved, tmp_path, entry):
    scene = moved.scene
    server, store = scene.running.server, Path(scene.running.config.store_place)
    header = await server.database.read(partial(catalogue.header_of, moved.digest))
    earlier = update(DataSetRow).values(header=read_sealed(tmp_path / "d.kqs").encoded, epoch=2)
    await _destroy(scene, 2)
    for statement in (earlier if entry == "earlier" else delete(DataSetRow), delete(RecordRow)):
        await server.database.write(lambda session, each=statement: session.execute(each))
    server.objects.put(f"headers/{moved.digest}/3", header.encoded)
    await restart(scene, database_of(scene.running), lambda: shutil.rmtree(store / "records"))
    async with connect(scene) as alice:
        if entry == "none":
            assert (await alice.data_push(tmp_path / "d.kqs")).epoch == 3
        assert await opened(connect(scene), tmp_path) == "x"
        await alice.data_remove("d")
    assert not scene.running.server.objects.paths("headers")


async def test_a_tls_key_gets_no_url_to_overwrite_a_whole_data_set(moved, monkeypatch):
    scene = moved.scene
    monkeypatch.setattr(Objects, "signed_url", lambda _, path, write: path)
    await scene.running.server.database.write(partial(catalogue.mark, moved.digest, False))
    async with connect(scene) as thief:
        stub = Store(thief._session)._stub
        block = (await stub.ListBlocks(pb.DataSetName(name=moved.digest))).blocks[0]
        block.data_set = moved.digest
        assert not (await stub.Locate(pb.LocateBlockRequest(block=block, write=True, sends_check=True))).url
