"""Limits the releases per owner in a sliding window of one hour. Each custodian counts only its own releases."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import duration

__all__ = ["Quota"]

_HOUR = 3600


class Quota:
    """At most ``limit`` releases per owner in any 3600 seconds. ``past`` contains the releases before a restart as
    (owner, Unix seconds), oldest first."""

    def __init__(self, limit: int, past: Iterable[tuple[str, int]] = ()) -> None:
        self._limit = limit
        self._times: dict[str, deque[int]] = {}
        for owner, time in past:
            self.count(owner, time)

    def check(self, owner: str, now: int) -> None:
        """Raises :class:`RefusedError` (``QUOTA``) if the owner has reached the limit."""
        times = self._times.get(owner)
        if times is None:
            return
        while times and times[0] <= now - _HOUR:
            times.popleft()
        if len(times) >= self._limit:
            raise RefusedError(
                Reason.QUOTA,
                f"owner {owner} has reached this custodian's limit of releases per hour",
                expected=f"fewer than {self._limit} in the last hour",
                actual=len(times),
                next_step=f"Try again in {duration(times[0] + _HOUR - now)},"
                " or ask the custodian's admin to raise the limit.",
            )

    def count(self, owner: str, now: int) -> None:
        self._times.setdefault(owner, deque()).append(now)

    def discount(self, owner: str, now: int) -> None:
        """Undo :meth:`count` for a release that could not be recorded."""
        with contextlib.suppress(KeyError, ValueError):  # the release is more than an hour old by now
            self._times[owner].remove(now)
