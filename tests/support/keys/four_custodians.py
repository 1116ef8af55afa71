"""A cluster in which any three of four custodians can make an epoch, and any two can use it."""

import time
from contextlib import asynccontextmanager

from keyquorum_coordinator.config import load_config
from keyquorum_core.ceremony.key_policy import KeyPolicy
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.cluster import enter_roster
from tests.support.bed.committee import found_committee
from tests.support.custodian import THREE
from tests.support.samples.snapshots import snapshot
from tests.support.scenes.ceremony_scene import CeremonyScene
from tests.support.scenes.coordinator import Running


async def _found(folder, policy):
    committee = found_committee(folder / "custodians", (*THREE, ("se-1", "SE")), {"at_least": 2})
    async with with_coordinator(committee, folder / "coordinator") as scene:
        await scene.generate(policy=policy or KeyPolicy())
    return committee


@asynccontextmanager
async def four_with_key(folder, *, clock=time.time, policy=None):
    """Runs a copy of the cluster, which has ``key-1`` with this policy."""
    saved = snapshot(_found, policy)
    if not saved.is_built:
        saved.value = await _found(saved.folder, policy)
    saved.copy_to(folder)
    scene = CeremonyScene(saved.value.at(folder / "custodians", clock), folder / "coordinator")
    for name in scene.committee.ids:
        await scene.up(name)
    scene.running = await Running.again(load_config(scene.folder), scene.committee, clock=clock)
    try:
        scene.operator = scene.running.caller("operator", "olga")
        await enter_roster(scene)  # it waits until the coordinator has heard all custodians
        yield scene
    finally:
        await scene.stop()
