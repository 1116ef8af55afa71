"""The time by which a coordinator dates leaves and judges requests: its machine's, unless a quorum contradicts that.

Each probe tells a custodian's time. The monotonic clock carries these readings on, so a jump of the machine's clock is
noticed at once, also while no custodian answers. A quorum has an honest custodian, so liars cannot move this clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Final

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.clocks import TOLERANCE, compared, range_of_quorum
from keyquorum_runtime.system.logs import logger

_LOOK_SECONDS: Final = 1.0

_log = logger()


class QuorumClock:
    """Call it for the time in unix seconds, from any thread. ``machine`` is the machine's own clock."""

    def __init__(self, machine: Callable[[], float] = time.time) -> None:
        self._machine = machine
        self._quorum: Quorum | None = None
        self._offsets: dict[str, float] = {}
        """For each custodian: its time minus the monotonic clock."""
        self._range: tuple[float, float] | None = None
        """A quorum has at least the first of these offsets, and a quorum has at most the second."""
        self._heard = asyncio.Event()

    def __call__(self) -> float:
        own = self._machine()
        return own - self._error_of(own)

    def error(self) -> float:
        """How many seconds the machine's clock is ahead. It is 0 unless a quorum contradicts that clock."""
        return self._error_of(self._machine())

    def earliest(self) -> float:
        """A time that has passed by the machine's clock and by the quorum's. Use it to decide what to delete."""
        own = self._machine()
        return own - max(self._error_of(own), 0.0)

    def _error_of(self, own: float) -> float:
        if self._range is None:
            return 0.0
        lowest, highest = self._range
        offset = own - time.monotonic()
        if offset > highest + TOLERANCE:
            return offset - highest
        return offset - lowest if offset < lowest - TOLERANCE else 0.0

    def hear(self, custodian: str, now: float) -> None:
        """Note a custodian's present time."""
        self._offsets[custodian] = now - time.monotonic()
        if self._quorum is not None:
            self._range = range_of_quorum(self._offsets, self._quorum)
        self._heard.set()

    def listen_to(self, fanout: Fanout) -> None:
        """Call this before the fanout starts."""
        self._quorum = fanout.quorum
        fanout.clock_error = self.error
        for link in fanout.links.values():
            link.on_time = self.hear

    async def checked(self) -> None:
        """Wait until one custodian agrees with the machine's clock, or a quorum has told its time."""
        while self._range is None:
            own = self._machine() - time.monotonic()
            if any(abs(offset - own) <= TOLERANCE for offset in self._offsets.values()):
                return
            self._heard.clear()
            await self._heard.wait()

    async def run(self, fanout: Fanout) -> None:
        """Ask all custodians again whenever the error changes: all clocks may have jumped together."""
        known = 0.0
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            if abs(self.error() - known) <= TOLERANCE / 2:
                continue
            await asyncio.gather(*map(_probe, fanout.links.values()))
            error = self.error()
            if error:
                _log.error(
                    "clock.wrong", clock=f"{compared(error)} a quorum's", next_step="Correct this machine's clock"
                )
            elif known:
                _log.info("clock.right")
            known = error


async def _probe(link: CustodianLink) -> None:
    with contextlib.suppress(KeyquorumError):  # the link reports it
        await link.probe()
