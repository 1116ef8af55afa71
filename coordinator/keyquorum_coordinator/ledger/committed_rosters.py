"""Collects the statements that show the log's readers which roster is in force (docs/spec/ledger.md, "Readers")."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_core.changes.statement import MAX_PUBLISHED, Question
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.operators.roster import Roster

QUESTION: Final = Question("0" * 32, (ROSTER.tag,))
"""Readers use the dates in the answers, so they need no nonce."""
_PAUSE_SECONDS: Final = 2.0


class CommittedRosters:
    """Asks only when a reader needs it. Anyone can be a reader, so there is a pause between two questions."""

    def __init__(self, changes: ChangeRecorder, roster: Roster) -> None:
        self._changes = changes
        self._roster = roster
        self._envelopes: dict[str, bytes] = {}
        self._asking = asyncio.Lock()
        self._next = 0.0

    async def statement_of(self, custodian: str) -> bytes | None:
        """The last statement of this custodian, NOT VERIFIED."""
        if custodian not in self._roster.quorum_of().ids:
            return None
        async with self._asking:
            if time.monotonic() >= self._next:
                try:
                    stated = (await self._changes.ask(QUESTION)).statements
                finally:
                    self._next = time.monotonic() + _PAUSE_SECONDS
                # A reader stops at a larger file, so one liar could hide the statements of the others.
                self._envelopes |= {name: each for name, each in stated.items() if len(each) <= MAX_PUBLISHED}
        return self._envelopes.get(custodian)
