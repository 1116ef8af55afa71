"""Holds release requests for the custodians outside the fastest quorum (docs/adr/0074-a-quorum-first.md).

The requests that waited together are later sent with one checkpoint. So such a custodian verifies and stores one
checkpoint for all of them, and not one for each.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from keyquorum_coordinator.custodians.fanout import Release
from keyquorum_coordinator.custodians.release_stream import MAX_GROUP
from keyquorum_coordinator.ledger.log import LogPosition
from keyquorum_protos.v1 import custodian_pb2 as pb

GATHER: Final = 0.25
"""Seconds after a custodian got held requests, for which the next ones wait for each other."""


@dataclass(frozen=True, slots=True)
class HeldRequest:
    """A request, the place of its leaf, and the release that gets its answers."""

    request: pb.ReleaseRequest
    entry: LogPosition
    release: Release


class Spares:
    """The held requests of each custodian, and when they are due."""

    def __init__(self) -> None:
        self._held: dict[str, list[HeldRequest]] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._taken_at: dict[str, float] = defaultdict(lambda: -math.inf)
        self._due: set[str] = set()
        self._some_due = asyncio.Event()

    def hold(self, custodian: str, held: HeldRequest) -> None:
        waiting = self._held.setdefault(custodian, [])
        waiting.append(held)
        if held.release.troubled or len(waiting) > MAX_GROUP:
            self.hurry(custodian)

    def hurry(self, custodian: str) -> None:
        """A caller waits for this custodian."""
        if custodian in self._held:
            self._due.add(custodian)
            self._some_due.set()

    def soon(self, custodian: str) -> None:
        """A caller has left. Its request is due now if it came alone or fills a group, and otherwise together with
        later ones."""
        if len(self._held.get(custodian, ())) >= MAX_GROUP:
            self.hurry(custodian)
        elif custodian in self._held and custodian not in self._timers:
            wait = max(0.0, self._taken_at[custodian] + GATHER - time.monotonic())
            self._timers[custodian] = asyncio.get_running_loop().call_later(wait, self.hurry, custodian)

    async def due(self) -> set[str]:
        """Wait until some custodians' requests are due, and return their ids."""
        await self._some_due.wait()
        self._some_due.clear()
        due, self._due = self._due, set()
        return due

    def take(self, custodian: str) -> list[HeldRequest]:
        """The requests for this custodian, in their order. The caller must send them."""
        if custodian not in self._held:
            return []
        if (timer := self._timers.pop(custodian, None)) is not None:
            timer.cancel()
        self._due.discard(custodian)
        self._taken_at[custodian] = time.monotonic()
        return self._held.pop(custodian)
