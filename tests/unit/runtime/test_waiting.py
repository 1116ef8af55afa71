"""A task ends when it is cancelled, whatever else happens at that moment."""

import asyncio
import gc
from contextlib import suppress

import pytest

from keyquorum_runtime import waiting
from keyquorum_runtime.waiting import end_tasks, meanwhile, set_within, to_the_end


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


async def test_work_outlasts_its_caller_and_its_later_error_is_not_reported():
    reported, resumed, failed = [], asyncio.Event(), asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: reported.append(context))

    async def fail_later():
        await resumed.wait()
        failed.set()
        raise OSError("the database is unreachable")

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(to_the_end(fail_later()), 0.01)
    resumed.set()
    assert await set_within(failed, 5)
    await asyncio.sleep(0.01)
    gc.collect()
    assert not reported
    with pytest.raises(OSError, match="unreachable"):
        await to_the_end(fail_later())
