"""One owner's releases in a sliding hour, and how its callers share the limit.

Invariant: half of the limit is reserved for the callers, in equal parts. Any caller can use the other half. So
a single caller has the whole limit, and no caller can take the reserve of another.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from typing import Final

HOUR: Final = 3600


def reserve_of(limit: int, callers: int) -> int:
    """The releases that are reserved for each of so many callers."""
    return limit // (2 * callers)


class ReleaseAllowance:
    """The releases of the last hour. Times are unix seconds, and callers have any names."""

    def __init__(self) -> None:
        self._seconds: deque[tuple[int, Counter[str]]] = deque()
        self._by_caller: Counter[str] = Counter()
        self._total = 0

    def used(self, now: int) -> int:
        """The releases of all callers in the hour before ``now``."""
        while self._seconds and self._seconds[0][0] <= now - HOUR:
            _, ended = self._seconds.popleft()
            self._by_caller -= ended
            self._total -= ended.total()
        return self._total

    def used_by(self, caller: str, now: int) -> int:
        self.used(now)
        return self._by_caller[caller]

    def count(self, now: int, number: int, caller: str) -> None:
        if not self._seconds or self._seconds[-1][0] != now:
            self._seconds.append((now, Counter()))
        self._seconds[-1][1][caller] += number
        self._by_caller[caller] += number
        self._total += number

    def discount(self, counted_at: int, number: int, caller: str) -> None:
        """Undo :meth:`count`, unless that was more than an hour ago."""
        for second, releases in reversed(self._seconds):
            if second == counted_at and releases[caller] >= number:
                releases[caller] -= number
                self._by_caller[caller] -= number
                self._total -= number
                return

    def wait(self, limit: int, now: int, number: int, caller: str = "", callers: Collection[str] = ()) -> int | None:
        """The seconds until ``number`` more releases fit, if no one asks meanwhile. None if they never do.

        ``callers`` are all who have a reserve. The releases of others only count for the limit.
        """
        total = self.used(now)
        others = set(callers) - {caller}
        reserve = reserve_of(limit, len(others) + 1)
        used = self._by_caller.copy()
        kept = sum(max(0, reserve - used[name]) for name in others)

        def fits() -> bool:
            is_within_reserve = used[caller] + number <= reserve
            return total + number + (0 if is_within_reserve else kept) <= limit

        if fits():
            return 0
        ends_at = now
        for second, releases in self._seconds:
            ends_at = max(ends_at, second + HOUR)  # the clock may have been set back
            for name, ended in releases.items():
                if name in others:
                    kept += max(0, reserve - used[name] + ended) - max(0, reserve - used[name])
                used[name] -= ended
                total -= ended
            if fits():
                return ends_at - now
        return None
