"""Stores each roster that a coordinator uses, and reads the earlier ones."""

from __future__ import annotations

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.database import Database, RosterRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.operators.previous_rules import PreviousRule, previous_rules
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_core.operators.succession import earlier_rosters
from keyquorum_core.quorum import Quorum


def keep_roster(session: Session, roster: Roster, envelope: bytes) -> None:
    """Store the current roster, or an earlier one."""
    if session.get(RosterRow, roster.digest) is None:
        session.add(RosterRow(digest=roster.digest, version=roster.version, envelope=envelope))
        durable_objects.changed(session, durable_objects.ROSTER, roster.digest)


def later_digests(session: Session, current: Roster) -> set[str]:
    """The digests of the rosters after ``current`` that other coordinators use."""
    return set(session.scalars(select(RosterRow.digest).where(RosterRow.version > current.version)))


def older_rosters(session: Session, current: Roster, back_to: str = "") -> list[bytes]:
    """Envelopes of the stored rosters before ``current``, newest first, up to the first missing one.

    With the digest ``back_to``, the list ends with that roster."""
    query = select(RosterRow).where(RosterRow.version < current.version).order_by(RosterRow.version.desc())
    if (oldest := session.get(RosterRow, back_to)) is not None:
        query = query.where(RosterRow.version >= oldest.version)
    found = {row.digest: row.envelope for row in session.scalars(query)}
    known = earlier_rosters(current, list(found.values()))
    return [found[digest] for digest in known]


def stored_previous_rules(current: Roster, now: int, session: Session) -> dict[Quorum, PreviousRule]:
    """:func:`previous_rules`, from the stored rosters."""

    def find(digest: str) -> Roster | None:
        row = session.get(RosterRow, digest)
        return None if row is None else peek_roster(row.envelope)

    return previous_rules(current, find, now)


def previous_roster(database: Database, roster: Roster) -> Roster | None:
    """The version before ``roster``, if it is stored. ``roster`` has its digest, so no signature must be verified."""
    if not roster.previous:
        return None
    row = database.run_read(lambda session: session.get(RosterRow, roster.previous))
    found = peek_roster(row.envelope) if row is not None else None
    return found if found is not None and found.digest == roster.previous else None
