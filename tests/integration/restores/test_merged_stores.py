"""A coordinator goes back to an old database and an old store, and the newer copy of the store is put back later."""

import asyncio
import shutil
import time
from pathlib import Path

import pytest
from sqlalchemy import delete

from keyquorum.addons.recovery.store import locked_in_store
from keyquorum.cluster.files.keyfiles import unlock
from keyquorum_coordinator.storage.index.generations import GENERATION, generation_of
from keyquorum_coordinator.storage.index.tables import PositionRow
from keyquorum_core.errors import StateError
from keyquorum_runtime.blocks.records import RecordName, generation_at
from tests.support.bed.cluster import cluster_after, connect
from tests.support.custodian import PASSPHRASE
from tests.support.keys.held_requests import rotate
from tests.support.restores.data import _destroy, opened
from tests.support.restores.tables import database_of, records, renumber, start_with
from tests.support.rights.services import TERMS, folder
from tests.support.rights.stored_data import seal

__all__ = ["folder"]
pytestmark = pytest.mark.slow


class Timelines:
    """With ``is_reversed``, the lost records get the higher numbers, as after a restore by release 0.4."""

    def __init__(self, scene, folder, is_reversed):
        self.scene = scene
        self.store = Path(scene.running.config.store_place)
        self.older = folder / "older"
        self.newer = folder / "newer"
        self.is_reversed = is_reversed

    async def back_up(self):
        await self._settle()
        # A restore leaves this row out.
        await self.scene.running.server.database.write(
            lambda session: session.execute(delete(PositionRow).filter_by(name=GENERATION))
        )
        self.database = database_of(self.scene.running)
        shutil.copytree(self.store, self.older)

    async def restore(self):
        def exchange():
            self.store.rename(self.newer)
            shutil.copytree(self.older, self.store)

        await self._settle()
        await self._start(self.database, exchange)

    async def put_back(self):
        await self._settle()
        await self._start(database_of(self.scene.running), self.join_copies)

    def join_copies(self):
        if self.is_reversed:
            lost = [file for file in self.newer.glob("records/*/*") if not (self.older / _path(file)).exists()]
            for number, file in enumerate(sorted(lost, key=_name), generation_at(time.time() + 3600)):
                file.rename(renumber(file, number))
        shutil.copytree(self.newer, self.store, dirs_exist_ok=True)

    async def rebuild(self):
        await self._settle()
        await self._start(None)

    async def _settle(self):
        while await self.scene.running.server.records.settle():
            pass

    async def _start(self, database, meanwhile=lambda: None):
        await start_with(self.scene.running, database, meanwhile)
        self.scene.operator = self.scene.running.caller("operator", "olga")


def _path(file):
    return file.relative_to(file.parents[2]).as_posix()


def _name(file):
    return RecordName.of(_path(file))


@pytest.fixture
async def scene(tmp_path, monkeypatch):
    async with cluster_after(rotate, tmp_path, monkeypatch) as rotated:
        yield rotated


@pytest.fixture(params=["ordered", "reversed"])
def timelines(request, scene, tmp_path):
    return Timelines(scene, tmp_path, request.param == "reversed")


async def push(scene, tmp_path, name="first"):
    """Each call seals another data set with the name ``d``."""
    (tmp_path / name).mkdir()
    async with connect(scene) as alice:
        return await alice.data_push(seal(scene, await alice.key_export("key-1"), tmp_path / name))


async def stored(scene, name="d"):
    async with connect(scene) as alice:
        return await alice.data_set(name)


async def test_the_later_push_keeps_the_name_and_the_earlier_one_stays_stored(scene, timelines, tmp_path):
    await timelines.back_up()
    first = await push(scene, tmp_path)
    await timelines.restore()
    second = await push(scene, tmp_path, "second")
    await timelines.put_back()
    for _ in ("merged", "rebuilt"):
        assert (await stored(scene)).digest == second.digest
        assert (await stored(scene, first.digest)).complete
        await timelines.rebuild()

    owner = unlock(scene.committee.folder / "alice.key.json", "owner", "alice", PASSPHRASE)
    found, _ = locked_in_store(timelines.store, owner)
    names = {entry.source: entry.name for entry in found}
    assert names == {second.digest: "data/d", first.digest: f"data/d.{first.digest[:16]}"}
    found, _ = locked_in_store(timelines.store.parent, owner)  # the coordinator's --store names this folder
    assert {entry.source: entry.name for entry in found} == names


@pytest.mark.parametrize("timelines", ["ordered"], indirect=True)
async def test_no_message_leads_the_owner_to_remove_the_later_push(scene, timelines, tmp_path, caplog):
    await timelines.back_up()
    first = await push(scene, tmp_path)
    await timelines.restore()
    second = await push(scene, tmp_path, "second")
    await timelines.put_back()
    await rotate(scene)
    async with connect(scene) as alice:
        await alice.data_sets()
        assert f"use its digest: {first.digest}" in caplog.text
        assert "only the coordinator says" not in caplog.text
        with pytest.raises(StateError) as refusal:
            await alice.data_rewrap(first.digest)
        assert refusal.value.next_step.endswith(f"`keyquorum data remove {first.digest}`.")

        await alice.data_pull(first.digest, tmp_path / "kept.kqs")
        assert (await alice.rewrap(tmp_path / "kept.kqs")).epoch == first.epoch + 1
        await alice.data_remove(first.digest)
        assert [listed.digest for listed in await alice.data_sets()] == [second.digest]
    assert (await stored(scene)).digest == second.digest


async def test_a_lost_removal_does_not_undo_a_later_push(scene, timelines, tmp_path):
    await timelines.back_up()
    await push(scene, tmp_path)
    async with connect(scene) as alice:
        await alice.data_remove("d")
    await timelines.restore()
    async with connect(scene) as alice:
        await alice.data_push(tmp_path / "first/d.kqs")
    await timelines.put_back()
    await timelines.rebuild()
    assert await opened(connect(scene), tmp_path) == "x"


async def test_a_lost_push_does_not_undo_a_later_removal(scene, timelines, tmp_path):
    await timelines.back_up()
    await push(scene, tmp_path)
    await timelines.restore()
    async with connect(scene) as alice:
        await alice.data_push(tmp_path / "first/d.kqs")
        await alice.data_remove("d")
    await timelines.put_back()
    async with connect(scene) as alice:
        assert not await alice.data_sets()


async def test_the_only_rewrapped_header_outlasts_a_later_push_of_the_old_file(scene, timelines, tmp_path):
    await rotate(scene)
    await timelines.back_up()
    first = await push(scene, tmp_path)
    await rotate(scene)
    async with connect(scene) as alice:
        await alice.data_rewrap("d")
    await timelines.restore()
    await asyncio.sleep(1)  # the second push gets a later date
    async with connect(scene) as alice:
        await alice.data_push(tmp_path / "first/d.kqs")
    await timelines.put_back()
    await timelines.rebuild()
    assert (await stored(scene)).epoch == first.epoch + 1
    await _destroy(scene, first.epoch)
    assert await opened(connect(scene), tmp_path) == "x"


async def test_services_of_both_timelines_return_and_ended_ones_stay_ended(scene, timelines, folder, tmp_path):
    await push(scene, tmp_path)
    async with connect(scene) as alice:
        ended = await alice.service_create(folder, **TERMS)
        await timelines.back_up()
        await alice.service_revoke(ended.id)
        lost = await alice.service_create(folder, **TERMS)
    await timelines.restore()
    async with connect(scene) as alice:
        later = await alice.service_create(folder, **TERMS)
    await timelines.put_back()
    async with connect(scene) as alice:
        services = await alice.services()
    assert [service.id for service in services] == [later.id, lost.id, ended.id]
    assert services[2].state == "revoked"
    assert services[0].state == "active"


async def test_a_generation_outlasts_a_restart_and_outranks_the_lost_records(scene, tmp_path):
    timelines = Timelines(scene, tmp_path, is_reversed=False)
    await timelines.back_up()
    await push(scene, tmp_path)
    lost = _name(records(scene.running, "data-set")[-1])
    await timelines.restore()
    generation = await scene.running.server.database.read(generation_of)
    await timelines.put_back()
    assert await scene.running.server.database.read(generation_of) == generation
    # A coordinator of release 0.4 on the same database continues from this number.
    assert _name(records(scene.running, "roster")[-1]).number > generation > lost.number
