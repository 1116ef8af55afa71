"""The jobs that depend on an epoch: unfinished ones, and those with a stored result, log or checkpoint.

Only the coordinator keeps an epoch for them. Custodians would gain nothing by checking this, because a malicious
coordinator can delete a result anyway.
"""

from __future__ import annotations

import hashlib
from typing import Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.storage.database import ArtifactRow, ClockRow, JobRow, KeyRow
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS

_HAS_CHECKPOINT: Final = (
    select(ArtifactRow.kind)
    .where(ArtifactRow.job_id == JobRow.job_id, ArtifactRow.kind.in_(CHECKPOINT_KINDS), ArtifactRow.complete)
    .exists()
)
"""A job can have one without any attempt: it was resumed from another job, or its worker was drained."""
_DEPENDS: Final = JobRow.deleted.is_(None) & (
    JobRow.state.not_in((JobState.CANCELLED, JobState.EXPIRED)) | (JobRow.attempts > 0) | _HAS_CHECKPOINT
)


def need_epoch(key_id: str, epoch: int, session: Session) -> bool:
    """Whether any job depends on this epoch."""
    jobs = select(JobRow.owner).filter_by(key_id=key_id, epoch=epoch).where(_DEPENDS)
    return session.scalar(jobs.limit(1)) is not None


def under_epochs(key_id: str, session: Session) -> list[tuple[str, int, str, int]]:
    """Key, epoch, owner and number of the dependent jobs, for one key's remaining epochs or for all retired epochs."""
    wanted = (KeyRow.key_id == key_id) & (KeyRow.state != "destroyed") if key_id else KeyRow.state == "retired"
    by_owner = select(JobRow.owner, func.count()).where(_DEPENDS).group_by(JobRow.owner)
    return [
        (key, epoch, owner, count)
        for key, epoch in session.execute(select(KeyRow.key_id, KeyRow.epoch).where(wanted)).all()
        for owner, count in session.execute(by_owner.where(JobRow.key_id == key, JobRow.epoch == epoch))
    ]


def note_deletion(job_id: str, now: int, session: Session) -> None:
    """Start the retention time of the job's epoch again, if that is retired. Call this before the job is deleted."""
    same_epoch = (KeyRow.key_id == JobRow.key_id) & (KeyRow.epoch == JobRow.epoch)
    query = select(JobRow.key_id, JobRow.epoch).join(KeyRow, same_epoch)
    row = session.execute(query.where(JobRow.job_id == job_id, _DEPENDS, KeyRow.state == "retired")).first()
    if row is not None:
        session.merge(ClockRow(name=_clock(*row), highest=max(now, vacated_at(row.key_id, row.epoch, session))))


def vacated_at(key_id: str, epoch: int, session: Session) -> int:
    """When the last job was deleted under this retired epoch, in unix seconds. 0 if none was."""
    return session.scalar(select(ClockRow.highest).filter_by(name=_clock(key_id, epoch))) or 0


def vacated(key_id: str, session: Session) -> dict[tuple[str, int], int]:
    """The nonzero values of :func:`vacated_at`, for the retired epochs of one key or of all keys."""
    retired = select(KeyRow.key_id, KeyRow.epoch).filter_by(state="retired")
    epochs = session.execute(retired.filter_by(key_id=key_id) if key_id else retired).all()
    return {(key, epoch): time for key, epoch in epochs if (time := vacated_at(key, epoch, session))}


def _clock(key_id: str, epoch: int) -> str:
    """A clock's name has at most 16 characters."""
    return hashlib.sha256(f"{key_id}/{epoch}".encode()).hexdigest()[:16]
