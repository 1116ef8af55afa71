"""Divides the owner's quota among the gateway's callers. Custodians see only the gateway, so they cannot."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Final

from keyquorum.addons.gateway.calls import GatewayMetrics, status_of
from keyquorum_core.errors import RETRY_AFTER, KeyquorumError, Reason, RefusedError
from keyquorum_core.release.allowance import ReleaseAllowance, reserve_of
from keyquorum_core.times import duration

_ELSEWHERE: Final = ""
"""The caller that stands for the owner's other programs, and for the gateway's own checks."""
_NOT_RELEASED: Final = (403, 429, 503)


class Shares:
    """Counts each caller's releases. ``callers`` returns the names of all who have a reserve."""

    def __init__(
        self,
        callers: Callable[[], Collection[str]],
        metrics: GatewayMetrics,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._callers = callers
        self._metrics = metrics
        self._clock = clock
        self.delegates = 0
        """How many the owner has. Custodians keep a reserve for each, and for the owner. The gateway is one of them."""
        self._allowance = ReleaseAllowance()
        self._limit = 0
        """0 while it is unknown. Then only the custodians refuse."""
        self._elsewhere = 0, 0
        """When the releases of others were counted, and their number."""

    def follow(self, limit: int, used: int) -> None:
        """Take the owner's limit, and its releases in the last hour, from a report of the custodians."""
        now = int(self._clock())
        self._allowance.discount(*self._elsewhere, _ELSEWHERE)
        self._elsewhere = now, max(0, used - self._allowance.used(now))
        self._allowance.count(*self._elsewhere, _ELSEWHERE)
        self._limit = limit

    @contextmanager
    def taking(self, caller: str, number: int) -> Iterator[None]:
        """Count the releases of a block, unless it is refused or times out. Raises ``QUOTA`` beyond the share."""
        if not number:
            yield
            return
        now = int(self._clock())
        self._require_room(caller, number, now)
        self._allowance.count(now, number, caller)
        try:
            yield
        except (KeyquorumError, asyncio.CancelledError) as error:
            # Calls that time out during an outage must not use up a share. A report has those that were released.
            if isinstance(error, asyncio.CancelledError) or status_of(error) in _NOT_RELEASED:
                self._allowance.discount(now, number, caller)
                number = 0
            raise
        finally:
            self._metrics.releases.labels(caller).inc(number)

    def _require_room(self, caller: str, number: int, now: int) -> None:
        used = self._allowance.used(now)
        limit = self._limit - self.delegates * reserve_of(self._limit, self.delegates + 1)
        if not limit or 2 * (used + number) <= limit:  # no one's reserve is in this half
            return
        callers = self._callers()
        if len(callers) < 2:
            return
        # The gateway only estimates what others have used. The custodians know it, and when it ends.
        if self._allowance.used_by(caller, now) + number <= reserve_of(limit, len(callers)):
            return
        wait = self._allowance.wait(limit, now, number, caller, callers)
        if wait == 0:
            return
        step = "Send smaller batches" if wait is None else f"Try again in {duration(wait)}"
        raise RefusedError(
            Reason.QUOTA,
            f"{caller} has too little left of its share of the owner's {self._limit} releases per hour",
            next_step=f"{step}, set `reuse` for the key, or ask the custodians' admins to raise"
            " releases_per_owner_per_hour.",
            details={} if wait is None else {RETRY_AFTER: str(wait)},
        )
