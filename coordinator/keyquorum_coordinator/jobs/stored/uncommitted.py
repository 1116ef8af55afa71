"""Jobs whose owners have not committed them yet, and the limit of unfinished jobs. Call these inside a transaction.

A client can disappear in the middle of a submit. Its job soon stops counting towards the limit, and later expires.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import BindParameter, ColumnElement, bindparam, exists, func, or_, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.states import UNFINISHED, JobState
from keyquorum_coordinator.storage.database import ArtifactRow, JobRow
from keyquorum_core.errors import RETRY_AFTER, Reason, RefusedError, UnavailableError
from keyquorum_core.times import duration

IDLE_SECONDS: Final = 120
"""After this time without progress, an uncommitted job does not count towards its owner's limit."""
CUT_SECONDS: Final = 300
"""After this time without progress, a job expires if its owner has the key, and so has begun to upload."""
ABANDONED_SECONDS: Final = 3600
"""The same before its owner has the key. People may have to approve that."""
_PATIENCE: Final = {JobState.SUBMITTED: ABANDONED_SECONDS, JobState.OPENED: CUT_SECONDS}
_UNCOMMITTED: Final = JobRow.state.in_((JobState.SUBMITTED, JobState.OPENED))


def _idle_since(time: int | BindParameter[int]) -> ColumnElement[bool]:
    """Selects the uncommitted jobs for which nothing has arrived since this time."""
    uploading = exists().where(ArtifactRow.job_id == JobRow.job_id, ArtifactRow.updated_at >= time)
    return _UNCOMMITTED & (JobRow.updated_at < time) & ~uploading


_COUNTED: Final = select(func.count(JobRow.job_id)).where(
    JobRow.owner == bindparam("owner"), JobRow.state.in_(UNFINISHED), ~_idle_since(bindparam("since"))
)


def abandoned(now: int) -> ColumnElement[bool]:
    """Selects the jobs that must expire."""
    return or_(*((JobRow.state == state) & _idle_since(now - seconds) for state, seconds in _PATIENCE.items()))


def why_expired(state: JobState) -> RefusedError:
    return RefusedError(
        Reason.EXPIRED,
        f"the upload was abandoned: the owner sent nothing for {duration(_PATIENCE[state])}",
        next_step="Submit the job again",
    )


def upload_awaited(state: JobState) -> str:
    """What a job in this state waits for. Empty if it is committed or has ended."""
    if state not in _PATIENCE:
        return ""
    return f"its owner's upload. It expires if the submit sends nothing for {duration(_PATIENCE[state])}"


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
            next_step="Wait for jobs to finish, cancel some, or have max_open_jobs_per_owner in"
            " coordinator.toml raised",
            details={RETRY_AFTER: "1"},
        )
