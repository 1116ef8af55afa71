"""Ciphers that stay open while the cluster changes."""

import shutil
from contextlib import asynccontextmanager

import pytest

from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.cluster import copy_of, enter_roster
from tests.support.bed.committee import found_committee
from tests.support.scenes.coordinator import Running

FIVE = [("ch-1", "CH"), ("is-1", "IS"), ("no-1", "NO"), ("ch-2", "CH"), ("is-2", "IS")]
LIARS, CUT = ("no-1", "is-2"), "ch-2"


async def _found_five(folder, _owners, _policy):
    committee = found_committee(folder / "custodians", FIVE, {"at_least": 3})
    async with with_coordinator(committee, folder / "coordinator") as scene:
        await scene.generate()
        await scene.generate("key-2")
    return committee


@pytest.fixture
async def five(tmp_path, monkeypatch):
    """A running cluster of "3 of 5" with ``key-1`` and ``key-2``."""
    async with copy_of(_found_five, tmp_path, monkeypatch) as scene:
        await enter_roster(scene)
        yield scene


async def start(scene, names):
    for name in names:
        await scene.up(name)
    scene.running = await Running.again(scene.running.config, scene.committee)
    await scene.running.server.sequencer.writable()


@asynccontextmanager
async def hidden_from_one(scene):
    """One honest custodian misses the block. Then the coordinator and the liars go on with it, on their old disks."""
    folders = [scene.folder, *map(scene.committee.directory, LIARS)]
    await scene.stop()
    for each in folders:
        shutil.copytree(each, f"{each}.old")
    await start(scene, set(scene.committee.ids) - {CUT})
    yield
    await scene.stop()
    for each in folders:
        shutil.rmtree(each)
        shutil.move(f"{each}.old", each)
    await start(scene, [CUT, *LIARS])
