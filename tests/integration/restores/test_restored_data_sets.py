"""A data set that was rewrapped after the coordinator's backup outlasts its earlier epoch."""

import asyncio
from functools import partial

import pytest

from keyquorum_coordinator.data import catalogue, header_copies
from keyquorum_coordinator.data.header_copies import HeaderCopies
from keyquorum_core.errors import Reason, RefusedError
from tests.support.keys.held_requests import rotate
from tests.support.keys.live_cluster import connect, fails, scene, upgraded_cluster
from tests.support.restores.data import _destroy, moved, recover, restore, stored_epoch

__all__ = ["moved", "scene", "upgraded_cluster"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("erased", ["before", "after"])
async def test_the_data_opens_whether_the_erasure_is_before_or_after_the_restore(
    scene, moved, tmp_path, monkeypatch, erased
):
    monkeypatch.setattr(header_copies, "_LOOK_SECONDS", 0.05)
    if erased == "before":
        await _destroy(scene, 2)
    await restore(scene, moved)
    if erased == "after":
        assert await recover(scene)
        assert await stored_epoch(scene, moved) == 2
        await _destroy(scene, 2)
    states = {each.epoch: each.state for each in await scene.running.server.ceremonies.keys()}
    assert states == {1: "retired", 2: "destroyed", 3: "active"}
    async with asyncio.timeout(30):
        while await stored_epoch(scene, moved) != 3:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    async with connect(scene) as client:
        await client.data_pull("d", tmp_path / "pulled.kqs")
        await client.decrypt(tmp_path / "pulled.kqs", tmp_path / "opened")
    assert (tmp_path / "opened").read_text() == "x"


async def test_the_original_file_brings_back_a_data_set_that_the_backup_lacks(scene, moved, tmp_path):
    await _destroy(scene, 2)
    await restore(scene, moved)
    await scene.running.server.database.write(partial(catalogue.forget, moved.digest))
    async with connect(scene) as client:
        assert not await client.data_sets()
        assert (await client.data_push(tmp_path / "d.kqs")).epoch == 3
        await client.data_pull("d", tmp_path / "pulled.kqs")
        await client.decrypt(tmp_path / "pulled.kqs", tmp_path / "opened")
    assert (tmp_path / "opened").read_text() == "x"


async def test_a_damaged_copy_hides_no_good_one(scene, moved):
    (moved.copies / "9").write_bytes(b"damaged")
    await _destroy(scene, 2)
    await restore(scene, moved)
    assert await recover(scene)
    assert await stored_epoch(scene, moved) == 3


async def test_only_the_newest_copy_stays_and_a_removal_deletes_it(scene, moved):
    await rotate(scene)
    async with connect(scene) as client:
        await client.data_rewrap("d")
        assert [each.name for each in moved.copies.iterdir()] == ["4"]
        await client.data_remove("d")
    assert not moved.copies.exists()


async def test_a_header_without_a_copy_is_not_entered(scene, moved, monkeypatch):
    async def refuse(*_):
        raise RefusedError(Reason.QUOTA, "the store is full")

    await rotate(scene)
    monkeypatch.setattr(HeaderCopies, "keep", refuse)
    async with connect(scene) as client:
        await fails(Reason.QUOTA, client.data_rewrap("d"))
    assert await stored_epoch(scene, moved) == 3
