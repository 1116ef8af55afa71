"""Limits the releases per owner in a sliding window of one hour.

Invariant: each custodian counts only its own releases, each leaf once, however many views there are.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import duration

__all__ = ["Quota"]

_HOUR = 3600


class Quota:
    """At most ``limit`` releases per owner in any 3600 seconds. Each slot counts as one release. ``past`` contains the
    releases before a restart as (owner, Unix seconds, number), oldest first."""

    def __init__(self, limit: int, past: Iterable[tuple[str, int, int]] = ()) -> None:
        self._limit = limit
        self._times: dict[str, deque[tuple[int, int]]] = {}
        self._sums: Counter[str] = Counter()
        for owner, time, number in past:
            self.count(owner, time, number)

    def check(self, owner: str, now: int, number: int = 1) -> None:
        """Raises :class:`RefusedError` (``QUOTA``) if ``number`` more releases are above the owner's limit."""
        times = self._times.get(owner, deque())
        while times and times[0][0] <= now - _HOUR:
            self._sums[owner] -= times.popleft()[1]
        if self._sums[owner] + number > self._limit:
            wait = f"Try again in {duration(times[0][0] + _HOUR - now)}" if number == 1 else "Ask for fewer slots"
            raise RefusedError(
                Reason.QUOTA,
                f"owner {owner} has reached this custodian's limit of releases per hour",
                expected=f"fewer than {self._limit} in the last hour",
                actual=self._sums[owner] if number == 1 else f"{self._sums[owner]}, and now {number} slots",
                next_step=f"{wait}, or ask the custodian's admin to raise releases_per_owner_per_hour.",
            )

    def exhausted(self, now: int) -> list[str]:
        """The owners that :meth:`check` refuses even one release."""
        found = []
        for owner in [owner for owner, used in self._sums.items() if used >= self._limit]:
            try:
                self.check(owner, now)
            except RefusedError:
                found.append(owner)
        return found

    def count(self, owner: str, now: int, number: int = 1) -> None:
        self._times.setdefault(owner, deque()).append((now, number))
        self._sums[owner] += number

    def discount(self, owner: str, now: int, number: int = 1) -> None:
        """Undo :meth:`count` for a release that could not be recorded."""
        times = self._times[owner]
        if (now, number) in times:  # otherwise the release is more than an hour old by now
            times.remove((now, number))
            self._sums[owner] -= number
