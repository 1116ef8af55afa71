"""Decides when a coordinator resumes a ceremony, if several can share the database.

A driver that cannot reach a custodian cancels its ceremony. So a coordinator that is cut off must leave those of the
others alone. Each driver renews ``updated_at``, and others wait until it stops.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from sqlalchemy import update
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.driver import ENDED
from keyquorum_coordinator.storage.database import CeremonyRow, Database
from keyquorum_core.ceremony.states import POSITIONS, CeremonyKind, CeremonyStep
from keyquorum_core.errors import KeyquorumError

_RENEW_SECONDS: Final = 4.0
_SILENT_SECONDS: Final = 20


class Takeover:
    """``clock`` returns unix seconds."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        self._database = database
        self._clock = clock
        self._is_shared = database.engine.dialect.name == "postgresql"

    def is_due(self, kind: str, step: str, updated_at: int) -> bool:
        """Whether this coordinator may resume a ceremony in this stored state."""
        can_be_cancelled = CeremonyStep.CANCELLED in POSITIONS[CeremonyKind(kind)].get(CeremonyStep(step), ())
        # A time far ahead, from a wrong clock, must not hold the ceremony up.
        return not (self._is_shared and can_be_cancelled and abs(self._clock() - updated_at) < _SILENT_SECONDS)

    @contextmanager
    def prevented(self, ceremony_id: str, *, new: bool) -> Iterator[None]:
        """Show the others that this coordinator drives a ceremony. A ``new`` one was stored a moment ago."""
        renewing = asyncio.create_task(self._renew(ceremony_id, new=new)) if self._is_shared else None
        try:
            yield
        finally:
            if renewing is not None:
                renewing.cancel()

    async def _renew(self, ceremony_id: str, *, new: bool) -> None:
        def work(session: Session) -> None:
            running = update(CeremonyRow).where(CeremonyRow.ceremony_id == ceremony_id, CeremonyRow.step.not_in(ENDED))
            session.execute(running.values(updated_at=int(self._clock())))

        await asyncio.sleep(_RENEW_SECONDS if new else 0)
        while True:
            with suppress(KeyquorumError):  # the driver reports a database that fails
                await self._database.write(work)
            await asyncio.sleep(_RENEW_SECONDS)
