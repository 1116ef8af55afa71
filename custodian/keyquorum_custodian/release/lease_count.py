"""Counts the leases in force without reading them each time.

The stored leases are read once. From then on, this module follows each change. It remembers how many leases end in each
second, so that the passing of time costs nothing.
"""

from __future__ import annotations

from collections import Counter

from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore

_LONGEST_STEP = 86400  # after a longer pause or a clock that went back, the leases are read again


class LeaseCount:
    """The number of leases that have neither ended nor been revoked. Times are Unix seconds."""

    def __init__(self, keystore: Keystore) -> None:
        self._keystore = keystore
        self._ends: Counter[int] | None = None
        self._total = 0
        self._now = 0

    def forget(self) -> None:
        """Read the leases again at the next call, because changes of them were lost."""
        self._ends = None

    def at(self, now: int) -> int:
        """The number of leases in force at ``now``."""
        if self._ends is None or not 0 <= now - self._now <= _LONGEST_STEP:
            rows = self._keystore.select(
                "SELECT until, count(*) FROM leases WHERE until > ? AND revoked = '' GROUP BY until", now
            )
            self._ends = Counter({number(until): number(count) for until, count in rows})
            self._total = self._ends.total()
        else:
            for second in range(self._now + 1, now + 1):
                self._total -= self._ends.pop(second, 0)
        self._now = now
        return self._total

    def add(self, until: int) -> None:
        """Count a new lease that ends at ``until``."""
        if self._ends is not None and until > self._now:
            self._ends[until] += 1
            self._total += 1

    def remove(self, until: int) -> None:
        """Stop counting a revoked lease that would have ended at ``until``."""
        if self._ends is not None and until > self._now:
            self._ends[until] -= 1
            self._total -= 1

    def move(self, before: int, until: int) -> None:
        """Count a renewed lease with its new end."""
        self.remove(before)
        self.add(until)
