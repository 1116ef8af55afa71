"""A running client uses the roster that a command with its profile would use."""

import pytest

import keyquorum.aio
from tests.support.bed.cluster import (
    connect,
    next_roster,
    running_cluster,
    scene,
)
from tests.support.boards.profiles import program

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("order", ["create", "rotate", "send"])
async def test_an_order_follows_the_roster_at_the_latest_when_it_is_repeated(scene, order):
    async with program(scene) as client:
        await next_roster(scene)
        async with connect(scene) as other:
            signed = await other.order_rotation("key-1")
        method, given = {
            "create": (client.key_create, "key-2"),
            "rotate": (client.key_rotate, "key-1"),
            "send": (client.order_send, signed),
        }[order]
        try:
            await method(given)
        except keyquorum.KeyquorumError:
            await method(given)
        assert client.profile.roster == scene.committee.roster
