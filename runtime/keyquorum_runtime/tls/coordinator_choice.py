"""Chooses the coordinator for a caller's next connection. It does no I/O."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

_TRIES: Final = 8
"""A load balancer without health checks can lead to the same replica several times."""
_STAY_SECONDS: Final = 5.0
_MEMORY_SECONDS: Final = 20.0


class CoordinatorPlace(NamedTuple):
    """A coordinator's host:port, and its DNS name in its certificate."""

    address: str
    server_name: str


class CoordinatorChoice:
    """Goes through ``places`` in order, and stays at the first coordinator that is ready.

    If none is ready, the caller stays for a few seconds at one that answers. That coordinator then serves what it can,
    such as stored results, and its errors name the cause.
    """

    def __init__(self, places: Sequence[CoordinatorPlace], clock: Callable[[], float] = time.monotonic) -> None:
        self.places = tuple(dict.fromkeys(places))
        self.present = self.places[0]
        self._clock = clock
        self._unreached_at: dict[CoordinatorPlace, float] = {}
        self._refusals = 0
        """In the present search."""
        self._refused_at = -math.inf
        self._gave_up_at = -math.inf

    @property
    def may_leave(self) -> bool:
        """False for a few seconds after a search has found no ready coordinator."""
        return self._clock() - self._gave_up_at >= _STAY_SECONDS

    def not_ready(self) -> bool:
        """The present coordinator has turned the caller away. Returns whether to make a new connection."""
        now = self._clock()
        self._refusals = self._refusals + 1 if now - self._refused_at < _MEMORY_SECONDS else 1
        self._refused_at = now
        # During a long outage, a whole fleet would repeat its long searches.
        tries = len(self.places) + (0 if now - self._gave_up_at < _MEMORY_SECONDS else _TRIES)
        if self._refusals > tries:
            self._refusals = 0
            self._gave_up_at = now
            return False
        self._unreached_at.pop(self.present, None)
        self._advance(now)
        return True

    def unreachable(self) -> bool:
        """The connection has failed. Returns whether there is another address to try."""
        now, left = self._clock(), self.present
        self._unreached_at[left] = now
        self._advance(now)
        return self.present != left

    def _advance(self, now: float) -> None:
        """Take the next place that has not failed lately, or else the one that failed longest ago."""
        after = self.places.index(self.present) + 1
        self.present = min(
            (*self.places[after:], *self.places[:after]),
            key=lambda place: max(self._unreached_at.get(place, -math.inf), now - _MEMORY_SECONDS),
        )
