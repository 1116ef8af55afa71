"""Waits for events and tasks without losing a cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine, Iterable
from contextlib import asynccontextmanager
from typing import Any, Final

_CANCEL_AGAIN_SECONDS: Final = 2.0


async def set_within(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait for the event, at most so long. Returns whether it came."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False


async def outcome_of[T](task: asyncio.Future[T]) -> T:
    """Await a task. If the caller is cancelled, the task goes on, and its error is ignored.

    Since Python 3.14, :func:`asyncio.shield` would log that error as unexpected."""
    if not task.done():
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([task])
    return task.result()


async def to_the_end[T](work: Coroutine[Any, Any, T]) -> T:
    """Await ``work``. If the caller is cancelled, the work goes on, and its error is ignored."""
    return await outcome_of(asyncio.create_task(work))


async def end_tasks(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until they have ended. Their errors are ignored.

    A library can turn a cancellation into an error, after which a loop would try again. So this cancels repeatedly."""
    running = set(tasks)
    while running:
        for task in running:
            task.cancel()
        ended, running = await asyncio.wait(running, timeout=_CANCEL_AGAIN_SECONDS)
        for task in ended:
            if not task.cancelled():
                task.exception()


@asynccontextmanager
async def meanwhile[T](work: Coroutine[Any, Any, T]) -> AsyncIterator[asyncio.Task[T]]:
    """Run ``work`` beside the block, so that their round trips overlap.

    Its error is raised only where the block awaits the task. If the block ends first, the task is cancelled.
    """
    task = asyncio.create_task(work)
    try:
        yield task
    finally:
        await end_tasks([task])


async def together[T, U](first: Awaitable[T], second: Awaitable[U]) -> tuple[T, U]:
    """Await both at the same time. Errors are raised as if ``second`` had been awaited after ``first``."""
    task = asyncio.ensure_future(second)
    try:
        return await first, await task
    finally:
        await end_tasks([task])
