"""Restores a custodian while the coordinator keeps its state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from keyquorum_custodian.node import CustodianNode
from tests.support.scenes.ceremony_scene import CeremonyScene
from tests.support.scenes.coordinator import Running, write_roster
from tests.support.scenes.restoring import wreck_and_restore

ME = "ch-1"


async def restore_custodian(scene: CeremonyScene, backup: bytes, *, without: str = "") -> CustodianNode:
    """Restore the custodian from its backup and restart the cluster, except for one custodian that stays down."""
    committee = scene.committee
    await scene.running.stop()
    for name in committee.ids:
        await scene.down(name)
    wreck_and_restore(committee, ME, backup)
    config = scene.running.config
    write_roster(config, committee.roster, committee.operator.identity)
    for name in committee.ids:
        if name != without:
            await scene.up(name)
    scene.running = await Running.again(config, committee, clock=committee.clock)
    scene.operator = scene.running.caller("operator", "olga")
    return committee.nodes[ME]


async def look_until(scene: CeremonyScene, done: Callable[[], bool]) -> None:
    for _ in range(40):
        await scene.running.server.tending.look()
        if done():
            return
        await scene.running.server.fanout.probe_all()
        await asyncio.sleep(0.25)
    raise AssertionError("it does not come to that")
