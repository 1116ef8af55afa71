"""The ends of all teams' delegations, for the calendar (docs/guides/operator/status.md)."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.sharing.teams import Teams
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.readiness.calendar import MAX_DELEGATION_ENDS, CalendarEntry, in_order

_WAIT_SECONDS: Final = 1.0
_SETTLED_SECONDS: Final = 60
"""A list is stored before the ledger has it. After this time, the custodians' answer about it no longer changes."""
_KEPT_SECONDS: Final = 3600
_AT_ONCE: Final = 8
_UNPROVEN_AT_MOST: Final = 1024
"""Teams in an hour whose lists came only from custodians, and for which no quorum has stated a delegation."""


class DelegationExpiries:
    """Asks the custodians about a team only after a change, and once an hour. ``clock`` returns unix seconds."""

    def __init__(self, teams: Teams, database: Database, clock: Callable[[], float]) -> None:
        self._teams = teams
        self._database = database
        self._clock = clock
        self._known: dict[str, tuple[float, tuple[Delegation, ...]]] = {}
        """By team: when the custodians were asked, and their answer."""
        self._asking: asyncio.Task[None] | None = None

    async def ends(self, owner: str | None = None) -> tuple[CalendarEntry, ...]:
        """The earliest ends that have not passed. An ``owner`` gets those of its team, and those to itself."""
        changed_at, now = await self._database.read(_changed_at), self._clock()
        if outdated := self._outdated(changed_at, now):
            if self._asking is None or self._asking.done():
                self._asking = asyncio.create_task(self._ask(outdated))
            await asyncio.wait([self._asking], timeout=_WAIT_SECONDS)  # a silent custodian must not delay a status
        return in_order(
            _entry(team, each)
            for team, (_, delegations) in self._known.items()
            for each in delegations
            if now < each.not_after
            if owner in (None, team) or (owner == each.name and not each.issuer)
        )[:MAX_DELEGATION_ENDS]

    def _outdated(self, changed_at: dict[str, int], now: float) -> list[str]:
        """The teams to ask about. A list that came from a custodian has the time 0."""
        outdated, unproven, allowed = [], [], _UNPROVEN_AT_MOST
        for team, at in changed_at.items():
            asked_at, delegations = self._known.get(team, (0, ()))
            is_due = asked_at < max(at + _SETTLED_SECONDS, now - _KEPT_SECONDS)
            if at or delegations:
                if is_due:
                    outdated.append(team)
            elif is_due:
                unproven.append((asked_at, team))
            else:
                allowed -= 1
        # A lying custodian can invent more teams every day, and each would keep all custodians busy for good.
        return outdated + [team for _, team in heapq.nsmallest(allowed, unproven)]

    async def _ask(self, teams: list[str]) -> None:
        waiting = iter(teams)

        async def one_by_one() -> None:
            for team in waiting:
                with suppress(KeyquorumError):  # the status names the cause, and the last answer stays
                    asked_at, found = self._clock(), await self._teams.of(team)
                    self._known[team] = asked_at, () if found is None else found.delegations

        await asyncio.gather(*(one_by_one() for _ in range(_AT_ONCE)))

    async def close(self) -> None:
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)


def _changed_at(session: Session) -> dict[str, int]:
    query = select(ChangeRow.owner, func.max(ChangeRow.stored_at)).where(ChangeRow.kind == Delegations.KIND)
    return {row[0]: row[1] for row in session.execute(query.group_by(ChangeRow.owner))}


def _entry(team: str, delegation: Delegation) -> CalendarEntry:
    name = delegation.name
    then = f"{name} cannot act for {team}, and its running jobs stop"
    remedy = f"{team} runs `keyquorum team add {name} --expires 90d` with the same limits."
    return CalendarEntry(delegation.not_after, "delegation", f"the delegation of {team} to {name}", then, remedy)
