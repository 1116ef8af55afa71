"""A stored ceremony ends although its plan has expired, or its custodians have changed or forgotten it."""

import shutil
import time
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.admin.ceremonies import driver
from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import PLAN_LIFETIME, CeremonyKind
from keyquorum_core.errors import Reason, UnavailableError
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.cluster import next_roster, running_cluster, scene, start_again
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import order
from tests.support.keys.earlier_quorums import give_policy
from tests.support.keys.erasures import approving
from tests.support.keys.lying_custodians import (
    LIAR,
    NO,
    destroy,
    four,
    refuses,
    still_open,
    until,
    without_receipt,
)
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["four", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def replace(scene, name):
    folder = scene.committee.nodes[name].config.directory
    await scene.down(name)
    shutil.rmtree(folder)
    await next_roster(scene, replace=name)


async def test_an_erasure_ends_after_its_plan_has_expired(scene, monkeypatch):
    ahead = 0
    await scene.stop()
    scene.committee.clock = lambda: time.time() + ahead
    await start_again(scene, scene.running.config, clock=scene.committee.clock)
    plan = await scene.plan(CeremonyKind.DESTROY, created_at=int(time.time()) + 45 - PLAN_LIFETIME)
    monkeypatch.setattr(driver, "APPROVAL_PATIENCE", PLAN_LIFETIME)
    async with approving(scene):
        with refuses(scene, "erase", NO):
            assert "at erase" in str(await refusal(scene.run(plan)))
    ahead = 47
    assert not await still_open(scene)
    await destroy(scene, "key-1", 1)
    assert scene.committee.nodes[LIAR].keystore.epoch("key-1", 1).state == "destroyed"


async def test_an_erasure_ends_although_a_custodian_has_forgotten_it(scene, tmp_path):
    folder = scene.committee.nodes[LIAR].config.directory
    await scene.down(LIAR)
    shutil.copytree(folder, tmp_path / "disk")
    await scene.up(LIAR)
    await without_receipt(scene)
    size = scene.committee.nodes[LIAR].witness.size
    await scene.down(LIAR)
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "disk", folder)
    await scene.up(LIAR)
    await scene.running.server.fanout.ready(10)
    witness = scene.committee.nodes[LIAR].witness
    # It raises an alarm if the last quorum's checkpoint has its own cosignature. Otherwise it catches up.
    await until(lambda: witness.open_alarms or witness.size >= size)
    for alarm in witness.open_alarms:
        assert alarm.kind == "rollback"
        witness.clear(alarm.number, "an old disk")
    assert not await still_open(scene)
    await destroy(scene, "key-1", 1)


async def test_the_schedule_repeats_a_cancelled_erasure(four):
    await four.generate("brief", policy=KeyPolicy(retain_seconds=0))
    await four.run(await four.plan(CeremonyKind.ROTATE, "brief"))
    async with approving(four):
        with refuses(four, "erase", NO):
            await four.running.server.tending.look()
            assert await still_open(four)
        await next_roster(four, remove=LIAR, add=("jp-1", "JP"))
        give_policy(four)
        assert not await still_open(four)
        await four.running.server.tending.look()
        assert not await still_open(four)
    assert [each.state for each in await four.epochs("brief")] == ["active", "destroyed"]


async def test_a_replacement_ends_when_its_target_leaves(four):
    async with approving(four):
        await replace(four, LIAR)
        give_policy(four)
    plan = await four.plan(CeremonyKind.REPLACE, target=LIAR)
    async for progress in four.running.server.ceremonies.run(order(four.committee, plan)):
        if progress.waiting:
            break
    await replace(four, LIAR)
    assert not await still_open(four)


async def test_a_decided_rotation_ends_when_the_liars_are_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(Tending, "forever", AsyncMock())
    monkeypatch.setattr(driver, "_RETRIES", 0)
    names = [("ch-1", "CH"), ("de-1", "DE"), ("fr-1", "FR"), ("se-1", "SE"), ("is-1", "IS")]
    committee = found_committee(tmp_path / "custodians", names, {"at_least": 3})
    async with with_coordinator(committee, tmp_path / "coordinator") as five:
        await five.generate()
        with (
            refuses(five, "propose", UnavailableError(Reason.UNAVAILABLE, "away"), "is-1"),
            refuses(five, "activate", NO, "ch-1"),
            refuses(five, "activate", NO, "de-1"),
        ):
            await refusal(five.run(await five.plan(CeremonyKind.ROTATE)))
        async with approving(five):
            with refuses(five, "activate", NO, "de-1"):
                await replace(five, "ch-1")
                await replace(five, "de-1")
            give_policy(five)
            left = await still_open(five)
            await five.running.server.tending._learning.learn()
            await five.run(await five.plan(CeremonyKind.GENERATE))
        assert (await five.epochs())[0].epoch == 3
        assert not left
