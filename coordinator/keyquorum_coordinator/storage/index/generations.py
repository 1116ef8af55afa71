"""Tells a restored or new database from the one that it replaces (docs/spec/records.md, "Generations").

A generation is named by the number after which its records begin, and that number follows from the time. So its records
outrank those of all earlier generations, including the ones that this coordinator has never seen. It is never
below the fencing term's number. Coordinators that share a database share both. Call each function inside a transaction.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.database import RosterRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.tables import PositionRow, RecordRow
from keyquorum_runtime.blocks.records import Row, generation_at
from keyquorum_runtime.rpc.fencing import FencingTerm

GENERATION: Final = "generation"
"""The name of its row in the table of positions."""
_RESTORE: Final = "restore"
_TERM: Final = "term"


def generation_of(session: Session) -> int:
    """The database's generation, or 0 if it has not caught up with the store since it was created or restored."""
    return session.scalar(select(PositionRow.number).filter_by(name=GENERATION)) or 0


def begin_generation(now: float, session: Session) -> None:
    """Begin a generation unless the database has one. It must already know all records of the store."""
    if generation_of(session):
        return
    highest = session.scalar(select(func.max(RecordRow.number))) or 0
    number = max(generation_at(now), highest, term_of(session).number)
    session.add(PositionRow(name=GENERATION, number=number, source="", time=int(now)))
    # A coordinator of release 0.4 on the same database continues from the highest record, so one is written at once.
    if roster := session.scalar(select(RosterRow.digest).order_by(RosterRow.version.desc()).limit(1)):
        durable_objects.changed(session, durable_objects.ROSTER, roster)


def term_of(session: Session) -> FencingTerm:
    return FencingTerm.parse(session.scalar(select(PositionRow.source).filter_by(name=_TERM)) or "0")


def keep_term(term: FencingTerm, session: Session) -> FencingTerm:
    """Store the term unless the database has a higher one. Returns the higher of the two."""
    if term <= (present := term_of(session)):
        return present
    session.merge(PositionRow(name=_TERM, number=term.number, source=term.encode(), time=term.began_at))
    if (generation := session.get(PositionRow, GENERATION)) is not None:
        generation.number = max(generation.number, term.number)
    return term


def restore_id_in(pending: str, session: Session) -> str:
    """The id of the restore that has made this database, or an empty string. A ``pending`` one is stored first.

    Custodians need it before the ledger opens, and the generation begins only after that."""
    if pending:
        session.merge(PositionRow(name=_RESTORE, number=0, source=pending, time=0))
        return pending
    return session.scalar(select(PositionRow.source).filter_by(name=_RESTORE)) or ""


def is_generation_row(table: str, row: Row) -> bool:
    """Whether a restore must leave this row out, so that the next start begins a generation."""
    return table == PositionRow.__tablename__ and row.get("name") == GENERATION
