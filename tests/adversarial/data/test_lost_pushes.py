"""An owner can repeat a push that a continuation has left out. The client, coordinator and custodians are real."""

import asyncio
import time

import pytest

from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.restoring import successor_ledger
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, next_roster, running_cluster
from tests.support.keys.held_requests import delay
from tests.support.rights.services import owners
from tests.support.rights.stored_data import sealed
from tests.support.scenes.transitions import approve, withhold_decisions

__all__ = ["owners", "running_cluster"]
pytestmark = pytest.mark.slow


async def lose_the_push(scene, monkeypatch):
    """The coordinator continues the ledger without the last push, and ignores the custodians' copies of it."""
    config, changes, copied = scene.running.config, type(scene.running.server.changes), successor_ledger._changes
    (_, lost), append = next(scene.committee.nodes["ch-1"].changes.valid(["data-set"], 0)), changes.append
    content = lost.content

    async def nothing(*_):
        pass

    async def append_others(self, offered, **how):
        if offered != content:
            await append(self, offered, **how)

    def copy_others(*given):
        return [each for each in copied(*given) if ChangeEntry.parse(each[1]).kind != "data-set"]

    monkeypatch.setattr(changes, "append", append_others)
    monkeypatch.setattr(successor_ledger, "_changes", copy_others)
    monkeypatch.setattr("keyquorum_coordinator.ledger.changes.enter_lost_changes", nothing)
    await scene.stop()
    jobs = Database(make_engine(config.database_url))
    made = successor_ledger.continue_log(config, jobs, now=int(time.time()), anyway=True)
    jobs.close()
    scene.running.config = load_config(config.directory)
    await next_roster(scene, log_key=made.keys)
    for node in scene.committee.nodes.values():
        approve(node, "continuation")
    await scene.running.server.changes.take_offers(decide=True)
    await asyncio.sleep(2)  # the next push needs a date after the approvals
    await scene.running.server.changes.take_offers(decide=True)


async def test_the_same_file_can_be_pushed_after_a_lost_push(owners, monkeypatch):
    async def withhold():
        withhold_decisions(owners.committee)

    async with connect(owners.scene) as client:
        path = await sealed(owners, client)
        delay(monkeypatch, DataSetChanges, "name", withhold)
        pushed = await client.data_push(path)
    await lose_the_push(owners.scene, monkeypatch)
    async with connect(owners.scene) as client:
        await fails(Reason.DIGEST, client.data_set("scans"))
        await client.data_push(path)
        assert (await client.data_set("scans")).digest == pushed.digest
