"""Jobs that share the tag of an idempotency key. Call these inside a transaction.

Invariant: of an owner's jobs with one tag, at most one has an opening. So at most one can run.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import row_updates
from keyquorum_coordinator.jobs.stored.records import StoredJob, job_of
from keyquorum_coordinator.jobs.stored.states import UNFINISHED, JobState
from keyquorum_coordinator.storage.database import JobRow
from keyquorum_core.errors import MalformedError, Reason, StateError

_SIZE: Final = 32


def check_sizes(tag: bytes, mac: bytes) -> None:
    """Raises :class:`MalformedError`."""
    if (len(tag), len(mac)) not in ((0, 0), (_SIZE, _SIZE)):
        raise MalformedError(
            Reason.MALFORMED,
            "bad size of the idempotency key's tag or MAC",
            expected=f"{_SIZE} and {_SIZE}",
            actual=f"{len(tag)} and {len(mac)}",
        )


def _holders(session: Session, owner: str, tag: bytes) -> list[JobRow]:
    """The committed job first, then those that may still be committed. A job that has ended without that has no key."""
    counts = JobRow.opening.is_not(None) | JobRow.state.in_(UNFINISHED)
    query = select(JobRow).where(JobRow.idempotency_tag == tag, JobRow.owner == owner, counts)
    return list(session.scalars(query.order_by(JobRow.opening.is_(None), JobRow.created_at, JobRow.job_id)))


def holder_of(session: Session, owner: str, tag: bytes) -> StoredJob | None:
    """The job that has the key."""
    return next(map(job_of, _holders(session, owner, tag)), None)


def require_free(session: Session, owner: str, tag: bytes) -> None:
    """Raises :class:`StateError` (``EXISTS``) if a job with this tag is committed."""
    holder = holder_of(session, owner, tag) if tag else None
    if holder is not None and holder.opening:
        raise StateError(Reason.EXISTS, f"job {holder.job_id} has this idempotency key")


def replace_rivals(session: Session, job: StoredJob, now: int) -> list[StoredJob]:
    """Call this when ``job`` is about to be committed. Cancels the other uploads with its tag, and returns them.

    Raises as :func:`require_free`."""
    require_free(session, job.owner, job.idempotency_tag)
    rivals = [row for row in _holders(session, job.owner, job.idempotency_tag) if row.job_id != job.job_id]
    for row in rivals:
        row_updates.move(
            session, row, JobState.CANCELLED, now, f"replaced by job {job.job_id} with the same idempotency key"
        )
    return [job_of(row) for row in rivals]
