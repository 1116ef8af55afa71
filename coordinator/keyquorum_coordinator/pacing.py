"""Slows down work in the background while callers are waiting for the same machines.

At full speed, such work doubles the time of each call for as long as it runs. So it is divided into steps, and while
there are calls, each step first pauses for a multiple of the time that the previous step took.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Pace:
    """How much room one kind of work leaves to callers."""

    pause_ratio: float
    """A pause is this many times as long as the previous step."""
    longest_pause: float
    """In seconds. A step that took very long has waited for something, and has not used the processor."""
    quiet_seconds: float
    """For this long after a call, more calls are expected."""


BULK_WORK: Final = Pace(pause_ratio=9, longest_pause=2.0, quiet_seconds=0.5)
"""For work that shares the coordinator's interpreter, database and disk with all calls, and that no one waits for."""
CEREMONIES: Final = Pace(pause_ratio=2, longest_pause=0.15, quiet_seconds=0.25)
"""In each step of a ceremony, all custodians compute, which delays releases. But an operator waits for it too."""


class Pacer:
    """Use it from the event loop only. ``clock`` returns seconds."""

    def __init__(
        self,
        pace: Pace = BULK_WORK,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._pace = pace
        self._clock = clock
        self._sleep = sleep
        self._running_calls = 0
        self._called_at = -math.inf
        self._step_seconds = 0.0

    def note_call(self) -> None:
        """Note that a caller has asked for something."""
        self._called_at = self._clock()

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        """As :meth:`note_call`, for as long as the block runs."""
        self._running_calls += 1
        try:
            yield
        finally:
            self._running_calls -= 1
            self.note_call()

    @contextlib.asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Run a short piece of the work, after a pause if there are callers."""
        pace = self._pace
        if self._running_calls or self._clock() - self._called_at < pace.quiet_seconds:
            await self._sleep(min(pace.pause_ratio * self._step_seconds, pace.longest_pause))
        began = self._clock()
        try:
            yield
        finally:
            self._step_seconds = self._clock() - began
