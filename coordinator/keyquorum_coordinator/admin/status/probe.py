"""Runs one check of a database or a store, and remembers its result."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.times import duration
from keyquorum_runtime.waiting import end_tasks, set_within

_FRESH_SECONDS: Final = 3.0
_HANG_SECONDS: Final = 8.0
_RECOVERY_SECONDS: Final = 1.0
"""How long a caller waits to learn whether a known failure is over."""


class StorageProbe:
    """At most one run of ``check`` is under way, so that a store that hangs does not collect threads."""

    def __init__(
        self,
        what: str,
        check: Callable[[], Awaitable[object]],
        on_change: Callable[[], None] = lambda: None,
        hang_seconds: float | None = None,
    ) -> None:
        self.error: KeyquorumError | None = None
        """Why the last run failed, or why the present run counts as failed."""
        self._what = what
        self._hang_seconds = hang_seconds or _HANG_SECONDS
        self._check = check
        self._on_change = on_change
        self._running: asyncio.Task[None] | None = None
        self._has_result = asyncio.Event()
        self._finished_at = -math.inf

    @property
    def problem(self) -> str:
        """:attr:`error` in one line, or an empty string."""
        if self.error is None:
            return ""
        cause = f": {self.error.actual}" if self.error.actual else ""
        return f"{self.error.message}{cause}. {self.error.next_step}".strip()

    async def refresh(self, max_age: float = _FRESH_SECONDS) -> None:
        """Run the check unless its result is younger than ``max_age`` seconds, and wait a few seconds at most."""
        if time.monotonic() - self._finished_at < max_age:
            return
        if self._running is None or self._running.done():
            self._has_result.clear()
            self._running = asyncio.create_task(self._run())
        await set_within(self._has_result, self._hang_seconds + 1 if self.error is None else _RECOVERY_SECONDS)

    async def close(self) -> None:
        await end_tasks([self._running] if self._running is not None else [])

    async def _run(self) -> None:
        hanging = asyncio.get_running_loop().call_later(self._hang_seconds, self._note_hang)
        try:
            await self._check()
        except KeyquorumError as error:
            self._note(error)
        except Exception as error:  # a check that breaks must not look like one that has passed
            self._note(KeyquorumError(Reason.INTERNAL, f"{self._what} cannot be checked", actual=type(error).__name__))
        else:
            self._note(None)
        finally:
            hanging.cancel()
        self._finished_at = time.monotonic()

    def _note_hang(self) -> None:
        message = f"{self._what} has not answered for {duration(self._hang_seconds)}"
        self._note(
            self.error or UnavailableError(Reason.STORAGE, message, next_step="Check its server and the network")
        )

    def _note(self, error: KeyquorumError | None) -> None:
        has_changed = (error is None) != (self.error is None)
        self.error = error
        self._has_result.set()
        if has_changed:
            self._on_change()
