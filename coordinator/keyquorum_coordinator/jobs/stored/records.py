"""A stored job and its events, as values."""

from __future__ import annotations

from dataclasses import dataclass, field

from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.storage.database import EventRow, JobRow
from keyquorum_coordinator.storage.errors import load_error
from keyquorum_core.errors import KeyquorumError


@dataclass(frozen=True, slots=True)
class StoredJob:
    """A stored job. Times are unix seconds. Envelopes are exact bytes, and empty if missing."""

    job_id: str
    owner: str
    key_id: str
    epoch: int
    state: JobState
    manifest: bytes
    opening: bytes
    statement: bytes
    error: KeyquorumError | None
    worker: str
    attempts: int
    created_at: int
    updated_at: int
    priority: int = 0
    cancelling: bool = False
    """Whether the owner has cancelled it, and its worker still delivers the log and the output."""
    sealed_name: bytes = b""
    idempotency_tag: bytes = b""
    idempotency_mac: bytes = b""
    rank: int = 0
    seat: str = ""
    """Set if this is the job as one of its ranks has it. ``worker`` is then the worker of that rank."""
    bundle: bytes = field(default=b"", repr=False)
    """The small bundle, if the job goes from its commit straight to a worker. It then has no checkpoints."""


@dataclass(frozen=True, slots=True)
class StoredJobEvent:
    """One event of a job. A job's events are numbered 1, 2, … without gaps."""

    sequence: int
    time: int
    state: JobState
    detail: str
    error: KeyquorumError | None


def job_of(row: JobRow) -> StoredJob:
    return StoredJob(
        job_id=row.job_id,
        owner=row.owner,
        key_id=row.key_id,
        epoch=row.epoch,
        state=JobState(row.state),
        manifest=row.manifest,
        opening=row.opening or b"",
        statement=row.statement or b"",
        error=load_error(row.error),
        worker=row.worker or "",
        attempts=row.attempts,
        created_at=row.created_at,
        updated_at=row.updated_at,
        priority=-row.niceness,
        cancelling=row.cancelling is not None,
        sealed_name=row.sealed_name or b"",
        idempotency_tag=row.idempotency_tag or b"",
        idempotency_mac=row.idempotency_mac or b"",
    )


def bare(job: StoredJob) -> StoredJob:
    """Only the job's id and state."""
    return StoredJob(job.job_id, "", "", 0, job.state, b"", b"", b"", None, "", 0, 0, 0, cancelling=job.cancelling)


def event_of(row: EventRow) -> StoredJobEvent:
    return StoredJobEvent(row.sequence, row.time, JobState(row.state), row.detail, load_error(row.error))
