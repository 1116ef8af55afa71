"""A command calls an epoch active only if the custodians state that now."""

import asyncio

import pytest

from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.bed.lies import hold_outcome
from tests.support.keys.erasures import approved

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["retired", "destroyed", "newest-destroyed"])
async def test_order_sent_again(scene, then):
    async with connect(scene) as c:
        order = await c.order_rotation("key-1")
        await c.order_send(order)
        if then != "newest-destroyed":
            await c.key_rotate("key-1")
        if then != "retired":
            await approved(scene, c.key_destroy("key-1", 2))
        assert (await c.order_send(order)).state == then.removeprefix("newest-")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["retired", "destroyed"])
async def test_a_rotation_whose_last_event_is_delayed_reports_the_present_state(scene, monkeypatch, then):
    held, release = hold_outcome(scene)
    async with connect(scene) as client, connect(scene) as other:
        rotation = asyncio.ensure_future(client.key_rotate("key-1"))
        await asyncio.wait_for(held.wait(), 20)
        await other.key_rotate("key-1")
        if then == "destroyed":
            await approved(scene, other.key_destroy("key-1", 2))
        monkeypatch.setattr("keyquorum.admin.keys.outcomes._EARLY_SECONDS", 0)
        assert (await other.key("key-1", 2)).state == then
        release.set()
        assert (await rotation).state == then
