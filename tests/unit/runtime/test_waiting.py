"""A task ends when it is cancelled, whatever else happens at that moment."""

import asyncio
from contextlib import suppress

import pytest

from keyquorum_runtime import waiting
from keyquorum_runtime.waiting import end_tasks, meanwhile, set_within


async def test_a_wait_says_whether_the_event_came():
    event = asyncio.Event()
    assert not await set_within(event, 0)
    event.set()
    assert await set_within(event, 0)


@pytest.mark.parametrize("turns", range(4))
async def test_a_cancellation_that_arrives_with_the_event_is_not_lost(turns):
    event = asyncio.Event()

    async def wait_twice():
        await set_within(event, 60)
        await asyncio.sleep(5)

    task = asyncio.create_task(wait_twice())
    await asyncio.sleep(0.01)
    event.set()
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_a_task_that_misses_one_cancellation_still_ends(monkeypatch):
    monkeypatch.setattr(waiting, "_CANCEL_AGAIN_SECONDS", 0.01)

    async def stubborn():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    async def failing():
        raise ValueError

    tasks = [asyncio.create_task(stubborn()), asyncio.create_task(failing())]
    await asyncio.sleep(0)
    await end_tasks(tasks)
    assert [task.cancelled() for task in tasks] == [True, False]


async def test_work_beside_a_block_overlaps_with_it_and_does_not_outlive_it():
    began = asyncio.Event()

    async def work():
        began.set()
        await asyncio.Event().wait()

    async with meanwhile(work()) as task:
        await began.wait()
    assert task.cancelled()


async def test_the_error_of_work_beside_a_block_is_raised_only_where_it_is_awaited():
    async def fail():
        raise KeyError

    async with meanwhile(fail()) as ignored, meanwhile(fail()) as awaited:
        with pytest.raises(KeyError):
            await awaited
    assert ignored.done()
