"""A caller's cancellations and jobs leave no drill stuck, and none without its report."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum_coordinator.admin.drills import engine
from keyquorum_coordinator.admin.drills.rehearsal import Order
from keyquorum_core.drill_report import DrillOutcome
from tests.support.keys.drills import scene
from tests.support.scenes.coordinator import new_job
from tests.support.scenes.drilling import CANARY

__all__ = ["scene"]
pytestmark = pytest.mark.slow


async def test_a_cancel_in_the_first_moment_blocks_no_later_drill(scene):
    await scene.drills._begin(Order("ab" * 16, "restore", CANARY))
    assert await scene.drills.cancel("")
    await scene.drills.resume()
    assert (await scene.drill("restore")).passed


async def test_a_second_cancel_repeats_no_undoing(scene, monkeypatch):
    cancels, undone = [], []

    async def undo():
        cancels.append(asyncio.create_task(scene.drills.cancel("")))
        await asyncio.sleep(0.05)
        undone.append(True)
        return "undone"

    async def play(drill):
        drill.undoing(undo)
        cancels.append(asyncio.create_task(scene.drills.cancel("")))
        await asyncio.Event().wait()

    monkeypatch.setattr(engine, "PLAYS", {"restore": play})
    assert (await scene.drill("restore")).outcome is DrillOutcome.INTERRUPTED
    assert all(await asyncio.gather(*cancels))
    assert undone == [True]


async def test_a_job_that_names_the_canary_fails_no_drill(scene):
    await scene.running.server.job_requests.jobs.submit(replace(new_job(), key_id=CANARY), lambda session: None)
    assert (await scene.drill("rotation")).passed
