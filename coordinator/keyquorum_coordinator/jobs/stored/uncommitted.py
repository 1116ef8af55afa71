"""Jobs whose owners have not committed them yet, and the limit of unfinished jobs. Call these inside a transaction.

A client can disappear in the middle of a submit. Its job soon stops counting towards the limit, and later expires.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import BindParameter, ColumnElement, bindparam, exists, func, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.states import UNFINISHED, JobState
from keyquorum_coordinator.storage.database import ArtifactRow, JobRow
from keyquorum_core.errors import RETRY_AFTER, Reason, UnavailableError

__all__ = ["ABANDONED_SECONDS", "IDLE_SECONDS", "idle_since", "require_room", "touch"]

IDLE_SECONDS: Final = 120
"""After this time without progress, an uncommitted job does not count towards its owner's limit."""
ABANDONED_SECONDS: Final = 3600
"""After this time without progress, it expires."""
_UNCOMMITTED: Final = JobRow.state.in_((JobState.SUBMITTED, JobState.OPENED))


def idle_since(time: int | BindParameter[int]) -> ColumnElement[bool]:
    """Selects the uncommitted jobs for which nothing has arrived since this time."""
    uploading = exists().where(ArtifactRow.job_id == JobRow.job_id, ArtifactRow.updated_at >= time)
    return _UNCOMMITTED & (JobRow.updated_at < time) & ~uploading


_COUNTED: Final = select(func.count(JobRow.job_id)).where(
    JobRow.owner == bindparam("owner"), JobRow.state.in_(UNFINISHED), ~idle_since(bindparam("since"))
)


def touch(session: Session, job_id: str, now: int) -> None:
    """Note that the owner still tries to upload."""
    session.execute(update(JobRow).where(JobRow.job_id == job_id, _UNCOMMITTED).values(updated_at=now))


def require_room(session: Session, owner: str, most: int, now: int) -> None:
    """Raises :class:`UnavailableError` (``QUOTA``) if the owner has ``most`` unfinished jobs that count."""
    count = session.scalar(_COUNTED, {"owner": owner, "since": now - IDLE_SECONDS}) or 0
    if count >= most:
        raise UnavailableError(
            Reason.QUOTA,
            f"owner {owner} has too many unfinished jobs",
            expected=f"at most {most}",
            actual=count,
            next_step="Wait for jobs to end, cancel some, or have max_open_jobs_per_owner in coordinator.toml raised",
            details={RETRY_AFTER: "1"},
        )
