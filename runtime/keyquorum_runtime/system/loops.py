"""Keeps a server's background loops running after an unexpected error, and tells its status which ones keep crashing.

A server starts its tasks inside :meth:`CrashMonitor.watching`. Tasks inherit their context, so each crash reaches the
monitor of its own server, also if several servers share a process.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

from keyquorum_core.errors import KeyquorumError, failure
from keyquorum_protos.v1.custodian_pb2 import CrashingTask
from keyquorum_runtime.system.logs import logger

_RESTART_SECONDS = 1.0
_REPEATED: Final = 3
"""So many crashes in a row are reported. Fewer can be a passing shortage of memory or threads."""
_LONGEST_PAUSE: Final = 900.0
"""Crashes that are more seconds apart are not in a row. No loop pauses for so long."""
_MARGIN_SECONDS: Final = 10.0

_log = logger()
_monitor: Final[ContextVar[CrashMonitor | None]] = ContextVar("crash monitor", default=None)


class Duty(NamedTuple):
    """What a background task does, as in ``following the ledger``. Callers' requests need an ``essential`` one."""

    name: str
    essential: bool = False


@dataclass(slots=True)
class _Crashes:
    times: list[float] = field(default_factory=list)
    """The monotonic times of the latest crashes in a row."""
    error: str = ""

    def add(self, error: Exception) -> None:
        self.times = [*self.times[1 - _REPEATED :], time.monotonic()]
        # The text of another exception could contain a secret, and that of a refusal could name an owner.
        self.error = str(error.reason) if isinstance(error, KeyquorumError) else type(error).__name__

    @property
    def are_repeated(self) -> bool:
        return len(self.times) == _REPEATED

    def may_go_on(self) -> bool:
        """An endless loop reports no success. It has recovered once it has outlasted two of its earlier runs."""
        pauses = [later - earlier for earlier, later in pairwise(self.times)]
        return max(pauses) <= _LONGEST_PAUSE and time.monotonic() <= self.times[-1] + 2 * min(pauses) + _MARGIN_SECONDS


class CrashMonitor:
    """The crashes of one server's background tasks. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._of_loops: dict[Duty, _Crashes] = {}
        """These are reported until they stop for a while."""
        self._of_rounds: dict[Duty, _Crashes] = {}
        """These are reported until a round succeeds."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """The tasks that begin in this block, and those that they start, report to this monitor."""
        token = _monitor.set(self)
        try:
            yield
        finally:
            _monitor.reset(token)

    def note_crash(self, duty: Duty, error: Exception, *, until_success: bool = False) -> None:
        with self._lock:
            (self._of_rounds if until_success else self._of_loops).setdefault(duty, _Crashes()).add(error)

    def note_success(self, duty: Duty) -> None:
        with self._lock:
            self._of_rounds.pop(duty, None)
            self._of_loops.pop(duty, None)

    def reset(self) -> None:
        """Count from zero again, because a fault that explains the crashes has been repaired."""
        with self._lock:
            self._of_rounds.clear()
            self._of_loops.clear()

    def crashing(self) -> list[CrashingTask]:
        """The tasks that keep crashing, the essential ones first."""
        with self._lock:
            errors = {
                duty: crashes.error
                for duty, crashes in self._of_loops.items()
                if crashes.are_repeated and crashes.may_go_on()
            }
            errors |= {duty: crashes.error for duty, crashes in self._of_rounds.items() if crashes.are_repeated}
        duties = sorted(errors, key=lambda duty: (not duty.essential, duty.name))
        return [CrashingTask(duty=duty.name, essential=duty.essential, error=errors[duty]) for duty in duties]


def note_crash(duty: Duty, error: Exception) -> None:
    """Count a crash of a task that cannot tell when it has succeeded."""
    if (monitor := _monitor.get()) is not None:
        monitor.note_crash(duty, error)


@contextmanager
def monitored(duty: Duty, *, counts_refusals: bool = False) -> Iterator[None]:
    """Count the outcome of one round of a loop that handles its own errors. Exceptions pass through.

    A :class:`KeyquorumError` usually has a cause that the status names itself, such as an unreachable custodian. So it
    is a crash only with ``counts_refusals``."""
    monitor = _monitor.get() or CrashMonitor()
    try:
        yield
    except Exception as error:
        if counts_refusals or not isinstance(error, KeyquorumError):
            monitor.note_crash(duty, error, until_success=True)
        raise
    monitor.note_success(duty)


async def keep_running[*Ts](duty: Duty, loop: Callable[[*Ts], Awaitable[None]], *arguments: *Ts) -> None:
    """Run a loop until it returns or is cancelled. After any exception, log and count it, and start the loop again."""
    while True:
        try:
            return await loop(*arguments)
        except Exception as error:
            _log.error("background.internal_error", loop=getattr(loop, "__qualname__", ""), **failure(error))
            note_crash(duty, error)
        await asyncio.sleep(_RESTART_SECONDS)
