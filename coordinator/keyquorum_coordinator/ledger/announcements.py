"""Records in the ledger that a custodian announced new operators, once for each custodian and roster.

Auditors and the current operators can see this there, and can act before the waiting period is over.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.outbox import Outbox
from keyquorum_core.entries.types import AlarmEntry, custodian_decision_point
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.system.logs import logger

ALARM: Final = "new-operators"
_EVERY_SECONDS = 5.0  # custodians are asked every 10 s

_log = logger()


class Announcements:
    """Watches all custodians for announcements. ``clock`` returns unix seconds."""

    def __init__(self, fanout: Fanout, outbox: Outbox, *, clock: Callable[[], float] = time.time) -> None:
        self._fanout = fanout
        self._outbox = outbox
        self._clock = clock
        self._entered: set[tuple[str, str, int]] = set()

    async def forever(self) -> None:
        while True:
            for name in self._fanout.links:
                try:
                    await self.look_at(name)
                except KeyquorumError as error:
                    _log.error(
                        "operators.not_recorded", custodian=name, reason=str(error.reason), message=error.message
                    )
            await asyncio.sleep(_EVERY_SECONDS)

    async def look_at(self, name: str) -> None:
        """Put this custodian's announcement into the ledger, if it is not there yet.

        Raises ``STORAGE``, and ``LEAF`` if the announcement is invalid.
        """
        described = self._fanout.links[name].described
        if described is None or not described.HasField("operator_recovery"):
            return
        said = described.operator_recovery
        subject = (name, said.roster_digest, said.announced_at)
        if subject in self._entered:
            return
        leaf = AlarmEntry(
            alarm=ALARM, seat=custodian_decision_point(name), evidence_sha256=said.roster_digest, time=self._now()
        )
        await self._outbox.write(leaf, ALARM, *map(str, subject))
        self._entered.add(subject)
        _log.warning("operators.announced", custodian=name, roster=said.roster_digest, signable_at=said.signable_at)

    def _now(self) -> int:
        return int(self._clock())
