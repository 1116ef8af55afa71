"""Limits unseal attempts: three are free, then the wait doubles from 30 seconds up to an hour.

Each attempt is stored on the disk as failed before the secret is tried. A correct secret resets the count. If the
process is killed during an attempt, the attempt therefore counts as failed.

The wait ends as soon as one of two clocks has passed it: the wall clock, which continues across restarts, or the clock
of the running process. Without the second one, a wall clock that was once set ahead could lock officers out
permanently. Setting the wall clock back does not shorten the wait.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import duration

FREE: Final = 3
_FIRST_WAIT: Final = 30
MOST_SECONDS: Final = 3600
_SIZE: Final = 12


@dataclass(frozen=True, slots=True)
class Attempts:
    """The number of ``failed`` attempts since the last correct secret, and the time of the ``last`` one in unix
    seconds."""

    failed: int = 0
    last: int = 0

    @property
    def wait(self) -> int:
        """Seconds that must pass between the last attempt and the next one."""
        return 0 if self.failed < FREE else min(_FIRST_WAIT << min(self.failed - FREE, 16), MOST_SECONDS)

    def next_at(self, now: int, idle: float) -> int:
        """The time of the next allowed attempt in unix seconds, or 0 if it is allowed now.

        ``idle``: seconds without an attempt, measured by the running process.
        """
        left = min(self.wait - (now - self.last), self.wait - idle)
        return now + max(1, round(left)) if left > 0 else 0

    def check(self, now: int, idle: float) -> None:
        """Raise ``ATTEMPTS`` if the next attempt is not allowed yet."""
        at = self.next_at(now, idle)
        if at:
            raise RefusedError(
                Reason.ATTEMPTS,
                f"too many failed attempts to unlock: {self.failed}",
                expected=f"the next attempt in {duration(at - now)}",
                actual="an attempt now",
                next_step="Wait, then try again. If you and your colleagues did not make these attempts, investigate.",
            )

    def another(self, now: int) -> Attempts:
        """The count after one more failed attempt."""
        return Attempts(min(self.failed + 1, 1 << 30), now)

    def to_bytes(self) -> bytes:
        """u32be(failed) ‖ u64be(last)."""
        return self.failed.to_bytes(4, "big") + self.last.to_bytes(8, "big")

    @classmethod
    def parse(cls, data: bytes) -> Attempts:
        if len(data) != _SIZE:
            raise MalformedError(
                Reason.STORAGE,
                "the stored count of attempts to unlock is damaged",
                expected=f"{_SIZE} bytes",
                actual=len(data),
            )
        return cls(int.from_bytes(data[:4], "big"), int.from_bytes(data[4:], "big"))
