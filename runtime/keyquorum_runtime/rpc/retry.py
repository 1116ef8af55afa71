"""Repeats calls while a peer is restarting: which errors are worth another attempt, and how long to wait before it.

Use it only for idempotent calls. If the connection failed, any call can be repeated. An error with our ErrorInfo is the
answer of the peer itself. It is worth another attempt only if it is temporary (:func:`may_pass`), and only if a person
or a job's result can wait that long.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable
from typing import Final

import grpc

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError

# Without our ErrorInfo, these codes mean that the connection failed. gRPC uses INTERNAL if a stream breaks while it
# writes, and CANCELLED or UNKNOWN if the server shuts down.
BROKEN: Final = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.UNKNOWN,
)


_PASSING: Final = frozenset({Reason.STORAGE, Reason.UNAVAILABLE, Reason.TIMEOUT})


def may_pass(error: KeyquorumError) -> bool:
    """Whether the peer could not do something now, for example because its disk is full. Other errors are refusals."""
    return error.reason is Reason.QUOTA or (isinstance(error, UnavailableError) and error.reason in _PASSING)


class Backoff:
    """The pauses between attempts. They start at ``first`` seconds, and grow by ``factor`` up to ``longest``.

    :meth:`wait` gives up after ``retries`` pauses, or when ``seconds`` have passed without success. With ``until``, it
    also waits until that unix time, and only :meth:`reset` counts as a success. Without ``until``, a long time without
    a failure also counts as a success.
    """

    def __init__(
        self,
        seconds: float = math.inf,
        *,
        until: float | None = None,
        retries: float = math.inf,
        first: float = 0.1,
        longest: float = 5.0,
        factor: float = 2.0,
    ) -> None:
        self._seconds = seconds
        self._until = None if until is None else time.monotonic() + until - time.time()
        self._retries = retries
        self._first = first
        self._longest = longest
        self._factor = factor
        self.reset()

    @staticmethod
    def within(seconds: float, *, first: float = 0.1, longest: float = 5.0) -> Backoff:
        """A backoff that gives up ``seconds`` from now, however long the attempts take."""
        return Backoff(0.0, until=time.time() + seconds, first=first, longest=longest)

    def reset(self) -> None:
        """Start again with the shortest pause. Call this after a success."""
        self.pauses = 0
        """How many pauses there were since the last success."""
        self._delay = self._first
        self._deadline = 0.0
        self._last = -math.inf

    def next_pause(self) -> float:
        """The seconds of the next pause, for a caller that does the waiting itself. It never gives up."""
        pause = self._delay
        self._delay = min(self._longest, self._factor * pause)
        self.pauses += 1
        return pause

    async def wait(self, asked: float = 0.0) -> bool:
        """Wait before the next attempt, at least the seconds that the peer ``asked`` for, up to a minute.

        The pause varies at random, so that callers do not all come back at the same time. Returns False at once if the
        time or the retries are used up."""
        now = time.monotonic()
        quiet = now - self._last
        if quiet == math.inf or (self._until is None and quiet > self._seconds):
            self._delay = self._first
            self._deadline = now + self._seconds
        delay = max(self._delay, min(asked, 60.0) / 0.75) * random.uniform(0.75, 1.25)  # noqa: S311 - no secret
        if self.pauses >= self._retries or now + delay > self._end():
            return False
        await asyncio.sleep(delay)
        self.next_pause()
        self._last = time.monotonic()
        return True

    def _end(self) -> float:
        """The monotonic time after which there is no more attempt."""
        return max(self._deadline, self._until or 0.0)


async def insist[T](
    attempt: Callable[[], Awaitable[T]], backoff: Backoff, waits: Callable[[KeyquorumError], None]
) -> T:
    """Repeat ``attempt`` while its error is temporary and ``backoff`` allows it. ``waits`` gets each of these
    errors."""
    while True:
        try:
            return await attempt()
        except KeyquorumError as error:
            if not may_pass(error):
                raise
            waits(error)
            if not await backoff.wait(error.retry_after):
                raise
