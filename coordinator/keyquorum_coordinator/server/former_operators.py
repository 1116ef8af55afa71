"""Refuses the unsigned orders of an operator who has left the roster, and the renewal of its certificate.

Its certificate may still read until it ends, so that the command with which it signs its own removal can finish.
A name in no stored roster, such as that of the collateral's fetcher, is the business of the coordinator's admin.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import select

from keyquorum_coordinator.storage.database import Database, RosterRow
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_runtime.rpc.guard import AuthenticatedPeer

_UNSIGNED: Final = frozenset(
    f"/keyquorum.v1.{method}" for method in ("Keys/CancelCeremony", "Drills/Run", "Drills/Cancel", "Certificates/Renew")
)
"""The calls that change something on the strength of a certificate alone."""


async def require_not_removed(database: Database, roster: Roster, peer: AuthenticatedPeer, method: str) -> None:
    """Raises :class:`RefusedError` (``UNKNOWN_OPERATOR``) if only earlier rosters name the caller."""
    if peer.role != "operator" or method not in _UNSIGNED or peer.name in roster.operator_identities():
        return
    query = select(RosterRow.envelope).where(RosterRow.version < roster.version)
    earlier = await database.read(lambda session: list(session.scalars(query)))
    if any(peer.name in peek_roster(envelope).operator_identities() for envelope in earlier):
        raise RefusedError(
            Reason.UNKNOWN_OPERATOR,
            f"{peer.name} is no longer an operator in the roster",
            expected=", ".join(roster.operator_identities()),
            next_step="Ask one of the present operators.",
        )
