"""A cluster whose status is compared with what it does."""

import asyncio

import pytest

from tests.support.scenes.outlook import World


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.close()


async def approved(scene, call):
    task = asyncio.ensure_future(call)
    while not task.done():
        scene.approve()
        await asyncio.wait([task], timeout=0.1)
    return await task
