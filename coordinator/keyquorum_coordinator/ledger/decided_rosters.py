"""Collects the statements that show the log's readers which rosters are decided (docs/spec/ledger.md, "Readers")."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final

from keyquorum_coordinator.ledger.changes import Changes
from keyquorum_core.changes.statement import MAX_PUBLISHED, Question, Statement
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Roster

__all__ = ["DecidedRosters"]

_ROSTERS: Final = 64
_NONCE: Final = "0" * 32
"""A decision stays true, so these statements need not be fresh."""
_PAUSE_SECONDS: Final = 1.0
_PAUSE_WITH_QUORUM_SECONDS: Final = 60.0


class DecidedRosters:
    """Asks only when a reader needs it. Anyone can be a reader, so there is a pause between two questions."""

    def __init__(self, changes: Changes, roster: Roster) -> None:
        self._changes = changes
        self._roster = roster
        self._envelopes: dict[str, bytes] = {}
        self._complete: set[str] = set()
        """The custodians that state this coordinator's own roster as decided."""
        self._asking = asyncio.Lock()
        self._next = 0.0

    async def statement_of(self, custodian: str) -> bytes | None:
        """Raises ``STORAGE``."""
        quorum = self._roster.quorum_of()
        if self._roster.cluster_id and custodian in quorum.ids and custodian not in self._complete:
            async with self._asking:
                if time.monotonic() >= self._next:
                    await self._ask()
                    pause = _PAUSE_WITH_QUORUM_SECONDS if quorum.is_qualified(self._complete) else _PAUSE_SECONDS
                    self._next = time.monotonic() + pause
        return self._envelopes.get(custodian)

    async def _ask(self) -> None:
        answer = await self._changes.ask(Question(_NONCE, changes=await self._digests()))
        for name, envelope in answer.statements.items():
            if name in self._complete or len(envelope) > MAX_PUBLISHED:
                continue
            with suppress(KeyquorumError):
                decided = Statement.verify(envelope, self._roster.custodian(name).identity).decided
                self._envelopes[name] = envelope
                if self._roster.digest in decided:
                    self._complete.add(name)

    async def _digests(self) -> tuple[str, ...]:
        """Readers can still have earlier rosters."""
        digests, roster = [self._roster.digest], self._roster
        while len(digests) < _ROSTERS and roster.digest != roster.cluster_id:
            digests.append(roster.previous)
            if (earlier := await self._changes.contents.roster(roster.previous)) is None:
                break
            roster = earlier
        return tuple(sorted(digests))
