"""An outcome arrives late, twice or in part."""

import asyncio
import re

import pytest

from keyquorum.addons.console.key_orders import KeyOrders
from keyquorum_core.errors import KeyquorumError
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.bed.console import browser_request, console_user
from tests.support.bed.lies import (
    hold_outcome,
)
from tests.support.keys.epochs import never_got
from tests.support.keys.erasures import approved

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_repair_order_sent_again(scene):
    async with connect(scene) as c:
        await c.key_rotate("key-1")
        never_got(scene, "key-1", 2, ["ch-1"])
        order = await c.order_repair("key-1", "ch-1")
        await approved(scene, c.order_send(order))
        never_got(scene, "key-1", 2, ["ch-1"])
        with pytest.raises(KeyquorumError, match="does not state that it holds"):
            await c.order_send(order)


async def test_error_after_a_decided_rotation(scene):
    def spoil(request):  # the statements then answer another question, and do not count
        if request.question.keys:
            request.question.nonce = "0" * 32

    async with connect(scene) as c:
        order = await c.order_rotation("key-1")
        with scene.wire.rewrite_requests("Changes/State", spoil), pytest.raises(KeyquorumError) as caught:
            await c.order_send(order)
        assert (await c.key("key-1")).epoch == 2
        assert "key show" in caught.value.next_step, (caught.value.message, caught.value.next_step)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("page", ["create", "rotate"])
async def test_console_after_a_held_outcome(scene, monkeypatch, page):
    """The coordinator only delays the last event."""
    held, release = hold_outcome(scene)
    key, epoch = ("key-2", 1) if page == "create" else ("key-1", 2)
    async with console_user(scene) as user, connect(scene) as other:
        orders = KeyOrders(user, print)
        form = {"key": key, "epoch": "1", "suite": (await other.key("key-1")).suite, "lease": "1h", "reattest": "30m"}
        form |= {"rotate_after": "never", "retain": "30d"}
        await getattr(orders, page)(browser_request("POST", form))
        await asyncio.wait_for(held.wait(), 20)
        await approved(scene, other.key_destroy(key, epoch))
        monkeypatch.setattr("keyquorum.admin.keys.outcomes._EARLY_SECONDS", 0)
        release.set()
        await (work := orders._orders[page, key]).wait(10)
        assert work.result.state == "destroyed"
        html = (await getattr(orders, page)(browser_request("GET", form))).body.decode()
        text = " ".join(re.sub("<[^>]*>", "", html).split())
        assert "but that epoch was destroyed" in text
