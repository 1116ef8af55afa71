"""Who acts for an owner's name or identity (docs/spec/transfer.md)."""

from __future__ import annotations

import asyncio
import secrets
from typing import NamedTuple

from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_core.changes.statement import LOSS, Question
from keyquorum_core.changes.transfers import CompletedTransfer, follow_stated, transferred, walk_steps
from keyquorum_core.errors import RefusedError


class NameHolder(NamedTuple):
    fingerprint: str | None
    """Of the identity that has the name, if any."""
    lost_before: int = 0
    """The rights that it gave before this unix time count as revoked."""


class NameHolders:
    """Transfers are in the ledger, and ``sure`` is as for :class:`Authority`. Who has a name, only custodians know."""

    def __init__(self, authority: Authority, changes: ChangeRecorder) -> None:
        self._authority = authority
        self._changes = changes

    async def of_name(self, name: str, *, sure: bool = False) -> CompletedTransfer | None:
        """The last of the transfers that lead to the owner that controls this name. None if there is none."""
        first = await self._authority.means(transferred(name), sure=sure)
        steps = await self.steps(first) if first else []
        return steps[-1] if steps else None

    async def steps(self, fingerprint: str, *, sure: bool = False) -> list[CompletedTransfer]:
        """The transfers that lead from this identity to the one that acts for it now."""
        await self._authority.current(sure=sure)
        return await follow_stated(walk_steps(fingerprint), self._authority.means)

    async def has_name(self, name: str, fingerprint: str) -> bool:
        """Whether a quorum knows this identity under this name now. Raises ``NO_QUORUM``."""
        return fingerprint == (await self.holder_of(name)).fingerprint

    async def is_stranger(self, name: str, fingerprint: str) -> bool:
        """Whether this identity must be refused under this name. Raises ``NO_QUORUM``."""
        return not await self.has_name(name, fingerprint)

    async def holder_of(self, name: str) -> NameHolder:
        """What a quorum states about this name now. Raises ``NO_QUORUM``."""
        question = Question(secrets.token_hex(16), (LOSS.tag,), owner=name)
        statements = await asyncio.to_thread(self._changes.verified, question, await self._changes.ask(question))
        try:
            return NameHolder(statements.fingerprint_of(name), statements.lost_before())
        except RefusedError:
            return NameHolder(None)
