"""Runs scheduled drills. A kind is due when the interval in coordinator.toml has passed since its last run."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping
from contextlib import aclosing

from keyquorum_coordinator.admin.drills.engine import DrillEngine
from keyquorum_coordinator.admin.drills.rehearsal import Order
from keyquorum_coordinator.admin.drills.store import KindRecord
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.system.logs import logger

_LOOK_SECONDS = 5.0
_AFTER_REFUSAL = 600

_log = logger()


def due(schedule: Mapping[str, int], records: Mapping[str, KindRecord], now: int) -> str:
    """The kind that has been due for the longest time, or "". A kind that never ran is due. Times are unix seconds."""
    never = KindRecord()
    waiting = [
        (records.get(kind, never).last_run + every, kind)
        for kind, every in schedule.items()
        if records.get(kind, never).last_run + every <= now
    ]
    return min(waiting)[1] if waiting else ""


class Schedule:
    """Runs due drills, and undoes drills that another coordinator left behind. ``clock`` returns unix seconds."""

    def __init__(self, drills: DrillEngine, clock: Callable[[], float]) -> None:
        self._drills = drills
        self._clock = clock
        self._refused: dict[str, int] = {}

    async def forever(self) -> None:
        """Call :meth:`look` every few seconds."""
        while True:
            try:
                await self.look(int(self._clock()))
            except KeyquorumError as error:
                _log.error("drill.schedule_failed", reason=str(error.reason), message=error.message)
            await asyncio.sleep(_LOOK_SECONDS)

    async def look(self, now: int) -> str:
        """Undo drills that a dead coordinator left behind. Then run the drill that is due to its end, and return its
        kind.

        Returns "" if no drill is due. A drill that could not begin is tried again after ten minutes. Raises
        ``STORAGE``."""
        await self._drills.resume()
        schedule = self._drills.settings.schedule
        waiting = {kind: every for kind, every in schedule.items() if self._refused.get(kind, now) <= now}
        if not waiting or self._drills.running:
            return ""
        kind = due(waiting, await self._drills.kinds(), now)
        if not kind:
            return ""
        order = Order(secrets.token_hex(16), kind, self._drills.settings.key, scheduled=True)
        try:
            async with aclosing(self._drills.run(order)) as events:
                async for _ in events:
                    pass
        except KeyquorumError as error:
            self._refused[kind] = now + _AFTER_REFUSAL
            _log.error("drill.not_started", kind=kind, reason=str(error.reason), message=error.message)
        return kind
