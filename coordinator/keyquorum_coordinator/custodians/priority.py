"""Gives releases priority over ceremonies.

In each step of a ceremony, all custodians compute at the same time, which delays releases. While releases are running,
each step therefore first waits twice as long as the previous step took, up to 0.15 s. The limit keeps ceremonies short.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

_LATELY = 0.25
"""For this many seconds after a release, more releases are expected."""
_LONGEST = 0.15
"""Maximum wait before a step, in seconds."""


class Precedence:
    """Tracks releases and ceremony steps. Use it from the event loop only. ``clock`` returns seconds."""

    def __init__(
        self,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._under_way = 0
        self._ended = float("-inf")
        self._step = 0.0

    @contextlib.contextmanager
    def release(self) -> Iterator[None]:
        """Mark a release as running."""
        self._under_way += 1
        try:
            yield
        finally:
            self._under_way -= 1
            self._ended = self._clock()

    @property
    def _busy(self) -> bool:
        return self._under_way > 0 or self._clock() - self._ended < _LATELY

    @contextlib.asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Run a ceremony step, after a wait if releases are running."""
        if self._busy:
            await self._sleep(min(2 * self._step, _LONGEST))
        started = self._clock()
        try:
            yield
        finally:
            self._step = self._clock() - started
