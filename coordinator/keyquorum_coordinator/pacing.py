"""Slows down bulk work in the background while the coordinator has callers.

Such work shares the interpreter, the database's writer and the disk with their calls. At full speed, it doubles the
time of each call for as long as it runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

_SHARE: Final = 0.1
"""The share of the time that bulk work may take while there are callers."""
_QUIET_SECONDS: Final = 0.5
"""For this long after a call, more calls are expected."""
_LONGEST_PAUSE: Final = 2.0
"""A step that took very long has waited for a store, and has not used the processor."""


class Pacer:
    """Use it from the event loop only. ``clock`` returns seconds."""

    def __init__(
        self,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._called_at = -math.inf

    def note_call(self) -> None:
        """Note that a caller has asked for something."""
        self._called_at = self._clock()

    @contextlib.asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Run a short piece of bulk work. If there was a call during it or just before it, pause afterwards."""
        began = self._clock()
        yield
        if self._called_at > began - _QUIET_SECONDS:
            await self._sleep(min((self._clock() - began) * (1 / _SHARE - 1), _LONGEST_PAUSE))
