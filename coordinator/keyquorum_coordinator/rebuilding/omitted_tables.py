"""Repairs a database from a backup of release 0.5 (docs/spec/coordinator-backup.md, "Backups of release 0.5").

Such a backup omits 16 tables, but has the index which says that their records were read. The repair deletes that part
of the index, and catching up then reads the records again. Call each function inside a transaction.

Invariant: a restored database is repaired once, unless its restore is known to have omitted nothing.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import delete, inspect, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.ledger.authority import forget_ledger
from keyquorum_coordinator.sharing.review_tables import HeldRow
from keyquorum_coordinator.storage.database import JobRow
from keyquorum_coordinator.storage.index.durable_objects import (
    CHANGE,
    DATA_SET,
    GRANT,
    JOB,
    MAILBOX,
    REQUEST,
    SERVICE,
    Thing,
)
from keyquorum_coordinator.storage.index.generations import restore_id_in
from keyquorum_coordinator.storage.index.tables import STORE_POSITION, PositionRow, RecordRow
from keyquorum_core.datasets.review import is_held
from keyquorum_core.job.statements import ResultStatement

_COMPLETE: Final = "complete"
"""The name of the position whose ``source`` is the last restore after which the database had all its tables."""
_OMITTED_KINDS: Final = CHANGE, DATA_SET, GRANT, SERVICE, MAILBOX, REQUEST
_AT_ONCE: Final = 256


def note_nothing_omitted(restore_id: str, session: Session) -> None:
    """This restore has lost no table. A repair that the database needed before it stays due."""
    if inspect(session.connection()).has_table(PositionRow.__tablename__) and not _is_due(session):
        _note_complete(restore_id_in(restore_id, session), session)


def forget_omitted(session: Session) -> list[Thing]:
    """Call this at a start, before any record is written, because a thing without rows would be recorded as deleted.

    Returns the things whose records must be read again. Deleted ones are among them, because they have no rows."""
    if not _is_due(session):
        return []
    things = _incomplete_jobs(session)
    for kind in _OMITTED_KINDS:
        key = kind.main.c[kind.key]
        has_row = select(key).where(key == RecordRow.id).exists()
        without_rows = select(RecordRow.id).where(RecordRow.kind == kind.name, ~has_row)
        things += (Thing(kind, own_id) for own_id in session.scalars(without_rows.distinct()))
    for thing in things:
        session.execute(delete(RecordRow).filter_by(kind=thing.kind.name, id=thing.id))
    if things:
        session.execute(update(PositionRow).filter_by(name=STORE_POSITION).values(number=0))
        # The topics refer to the contents of changes. Following the ledger again also names what the store lacks.
        forget_ledger(session)
    _note_complete(restore_id_in("", session), session)
    return things


def _incomplete_jobs(session: Session) -> list[Thing]:
    """The results that lack their reviewers or their ranks."""
    held, ranked = (select(row.job_id).where(row.job_id == JobRow.job_id).exists() for row in (HeldRow, RankRow))
    results = select(JobRow.job_id, JobRow.statement, held, ranked).where(JobRow.statement.is_not(None))
    incomplete = []
    for job_id, envelope, has_reviewers, has_ranks in session.execute(results.execution_options(yield_per=_AT_ONCE)):
        statement = ResultStatement.peek(envelope or b"")
        if (is_held(statement) and not has_reviewers) or (statement.ranks and not has_ranks):
            incomplete.append(Thing(JOB, job_id))
    return incomplete


def _is_due(session: Session) -> bool:
    complete = session.scalar(select(PositionRow.source).filter_by(name=_COMPLETE)) or ""
    return restore_id_in("", session) != complete


def _note_complete(restore_id: str, session: Session) -> None:
    session.merge(PositionRow(name=_COMPLETE, number=0, source=restore_id, time=0))
