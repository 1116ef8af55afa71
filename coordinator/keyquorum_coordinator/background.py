"""Background tasks whose events or result several callers share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable

from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.waiting import set_within


class BackgroundTask[E]:
    """A background task and its events.

    ``error`` is the error that ended ``task``. It must be set before the task ends, so that followers can raise it."""

    def __init__(self) -> None:
        self.events: list[E] = []
        self.task: asyncio.Task[None] | None = None
        self.error: KeyquorumError | None = None
        self._changed = asyncio.Event()

    def add(self, event: E) -> None:
        self.events.append(event)
        self.wake()

    def wake(self) -> None:
        """Wake all followers. Call this also after the task has ended."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def stays_last(self, event: E, seconds: float) -> bool:
        """Whether no other event follows this one for so long."""
        if self.events[-1] is event:
            await set_within(self._changed, seconds)
        return self.events[-1] is event

    async def follow(self) -> AsyncGenerator[E]:
        """Yield all events from the first one, until the task ends. Raises :attr:`error` if it is set."""
        position = 0
        while True:
            changed = self._changed
            while position < len(self.events):
                position += 1
                yield self.events[position - 1]
            if self.task is None or self.task.done():
                if self.error is not None:
                    raise self.error
                return
            await changed.wait()


class SharedComputation[T]:
    """Computes one result for all callers that wait at the same time.

    No caller gets a result whose computation began before its call. So a caller waits for at most two computations,
    however many callers there are."""

    def __init__(self, compute: Callable[[], Awaitable[T]]) -> None:
        self._compute = compute
        self._running: asyncio.Task[T] | None = None
        self._next: asyncio.Task[T] | None = None

    async def get(self) -> T:
        """The result. Raises the error of the computation."""
        if self._next is None:
            self._next = asyncio.create_task(self._after(self._running))
            self._next.add_done_callback(lambda task: task.cancelled() or task.exception())  # callers may have left
        return await asyncio.shield(self._next)

    async def _after(self, running: asyncio.Task[T] | None) -> T:
        if running is not None:
            await asyncio.wait([running])
        self._running, self._next = self._next, None
        return await self._compute()
