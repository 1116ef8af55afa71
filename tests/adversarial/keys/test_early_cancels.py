"""A caller with only an operator's TLS key leaves no repair blocked (G7)."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.storage.database import StaleRow
from keyquorum_core.ceremony.plan import OrderedBy, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind
from tests.support.bed.cluster import running_cluster, scene

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_a_cancel_in_the_first_moment_blocks_no_later_repair(scene, monkeypatch):
    server = scene.running.server
    plan = await scene.plan(CeremonyKind.REPAIR, target="is-1", ordered_by=OrderedBy.POLICY)
    await server.ceremonies._enter(plan, unsigned_plan(plan))
    read, task = server.database.read, asyncio.current_task()

    async def read_and_start(work):
        found = await read(work)
        if asyncio.current_task() is task:
            monkeypatch.setattr(server.database, "read", read)
            server.ceremonies._start(plan, unsigned_plan(plan), new=True)
        return found

    monkeypatch.setattr(server.database, "read", read_and_start)
    await server.ceremonies.cancel(plan.ceremony_id)
    await server.database.write(
        lambda session: session.add(StaleRow(key_id="key-1", epoch=1, custodian="is-1", since=1, cause="lost"))
    )
    monkeypatch.setattr(server.tending, "_follow", follow := AsyncMock())
    await server.tending._order(await server.ceremonies.key("key-1"), CeremonyKind.REPAIR, 1, target="is-1")
    assert follow.call_args.args[0].ceremony_id != plan.ceremony_id


@pytest.mark.sampled(1)
@pytest.mark.parametrize("turns", [1, 2, 6])
async def test_a_caller_that_cancels_and_hangs_up_leaves_no_one_waiting(scene, monkeypatch, turns):
    server = scene.running.server
    plan = await scene.plan(CeremonyKind.REPAIR, target="is-1", ordered_by=OrderedBy.POLICY)
    await server.ceremonies._enter(plan, unsigned_plan(plan))
    read, runs = server.database.read, []

    def hang_up(left):
        return asyncio.get_running_loop().call_soon(hang_up, left - 1) if left else cancelling.cancel()

    async def follow():
        await started.wait()
        async for _ in runs[0].follow():
            pass

    async def read_and_start(work):
        found = await read(work)
        if asyncio.current_task() is cancelling and not runs:
            started.set()
            runs.append(server.ceremonies._start(plan, unsigned_plan(plan), new=True))
            hang_up(turns)
        return found

    monkeypatch.setattr(server.database, "read", read_and_start)
    started, cancelling = asyncio.Event(), asyncio.create_task(server.ceremonies.cancel(plan.ceremony_id))
    async with asyncio.timeout(5):
        await asyncio.gather(follow(), cancelling, return_exceptions=True)
    assert runs[0] not in server.ceremonies._runs.values()
