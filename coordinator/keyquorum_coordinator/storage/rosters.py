"""Reads the rosters that coordinators have used before."""

from __future__ import annotations

from keyquorum_coordinator.storage.database import Database, RosterRow
from keyquorum_core.operators.roster import Roster, peek_roster

__all__ = ["previous_roster"]


def previous_roster(database: Database, roster: Roster) -> Roster | None:
    """The version before ``roster``, if it is stored. ``roster`` has its digest, so no signature must be verified."""
    if not roster.previous:
        return None
    row = database.run_read(lambda session: session.get(RosterRow, roster.previous))
    found = peek_roster(row.envelope) if row is not None else None
    return found if found is not None and found.digest == roster.previous else None
