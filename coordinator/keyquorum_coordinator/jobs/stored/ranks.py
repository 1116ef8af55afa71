"""The ranks of jobs on several machines. Call each function inside a transaction.

A *seat* is one rank of one attempt. The worker of rank 0 is also the job's ``worker``. When a job becomes ready again,
all of its seats are deleted together. Workers can share a name, so only a seat's random name says which rank calls.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass, replace

from sqlalchemy import Select, bindparam, delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.rank_tables import OfferRow, RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob, job_of
from keyquorum_coordinator.jobs.stored.states import HELD
from keyquorum_coordinator.storage.database import JobRow
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.datasets.review import framed, read_frame
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.ranks import MAX_SEALED_NOTE, Card


@dataclass(frozen=True, slots=True)
class Said:
    """What one rank has said so far."""

    card: bytes
    notes: tuple[bytes, ...]
    done: bool


def of_held_jobs() -> Select[RankRow]:
    """The seats of all attempts that have not ended."""
    held = select(JobRow.job_id).where(JobRow.state.in_(HELD))
    return select(RankRow).where(RankRow.job_id.in_(held))


def at_work() -> Select[RankRow]:
    """The seats whose workers have not finished their part of a job that is held."""
    return of_held_jobs().where(~RankRow.done)


_OF_JOB = select(RankRow).where(RankRow.job_id == bindparam("job")).order_by(RankRow.rank)
_WITHDRAW = delete(OfferRow).where(OfferRow.worker == bindparam("worker"))
_WAITING_FOR = at_work().where(RankRow.worker == bindparam("worker"), ~RankRow.begun).limit(1)


def holds(session: Session, row: JobRow, worker: str) -> bool:
    """Whether a worker with this name has the job, or one of its ranks."""
    if row.state not in HELD:
        return False
    if row.worker == worker:
        return True
    seated = select(RankRow.rank).where(RankRow.job_id == row.job_id, RankRow.worker == worker).limit(1)
    return session.scalar(seated) is not None


def of_job(session: Session, job_id: str) -> Sequence[RankRow]:
    """The job's seats by rank. None for a job on one machine."""
    return session.scalars(_OF_JOB, {"job": job_id}).all()


def names(session: Session, job_id: str) -> list[str]:
    """The names of the job's seats, without changes that this session has not flushed."""
    return [
        seat for (seat,) in within(session).execute("SELECT seat FROM seats WHERE job_id = ?", (job_id,)).fetchall()
    ]


def outdated(session: Session, job_id: str, seat: str) -> bool:
    """Whether the job has ranks, and ``seat`` does not belong to its present attempt."""
    present = names(session, job_id)
    return bool(present) and seat not in present


def taken(session: Session, job_id: str, worker: str, seat: str) -> RankRow:
    """The caller's seat. Raises :class:`RefusedError` (``ROLE``), also for the seat of an earlier attempt."""
    own = select(RankRow).where(RankRow.job_id == job_id, RankRow.worker == worker, RankRow.seat == seat)
    found = session.scalars(own).first()
    if found is None:
        raise _no_rank(job_id, worker)
    return found


def as_seated(session: Session, seat: RankRow) -> StoredJob:
    """The job as the worker in this seat has it."""
    return replace(job_of(session.get_one(JobRow, seat.job_id)), worker=seat.worker, rank=seat.rank, seat=seat.seat)


def listed(session: Session, job_id: str, worker: str, recipient_sha256: str) -> tuple[StoredJob, tuple[str, ...]]:
    """The job as the rank with this key has it, and the keys of all ranks. Raises :class:`RefusedError` (``ROLE``)."""
    seats = of_job(session, job_id)
    ranks = tuple(Card.parse(each.card).recipient_sha256 for each in seats if each.card)
    if len(ranks) != len(seats) or recipient_sha256 not in ranks:
        raise _no_rank(job_id, worker)
    own = seats[ranks.index(recipient_sha256)]
    if own.worker != worker:
        raise _no_rank(job_id, worker)
    return as_seated(session, own), ranks


def say(seat: RankRow, card: bytes, notes: Sequence[bytes], number: int) -> None:
    """Keep a rank's first card and its newest notes."""
    seat.begun, seat.card = True, seat.card or card
    if notes and number > seat.number:
        seat.number, seat.notes = number, b"".join(map(framed, notes))


def said(session: Session, job_id: str) -> list[Said]:
    """By rank. Every rank asks several times a second, so this loads no whole rows."""
    query = select(RankRow.card, RankRow.notes, RankRow.done).where(RankRow.job_id == job_id).order_by(RankRow.rank)
    return [Said(card, _unframed(notes), done) for card, notes, done in session.execute(query)]


def _unframed(stored: bytes) -> tuple[bytes, ...]:
    source, notes = io.BytesIO(stored), []
    while source.tell() < len(stored):
        notes.append(read_frame(source, MAX_SEALED_NOTE))
    return tuple(notes)


def clear(session: Session, job_id: str) -> None:
    session.execute(delete(RankRow).where(RankRow.job_id == job_id))


def withdraw(session: Session, worker: str) -> bool:
    """Delete the offer of a worker that is about to get another job. False if a rank waits for it instead."""
    session.connection().execute(_WITHDRAW, {"worker": worker})
    return session.scalars(_WAITING_FOR, {"worker": worker}).first() is None


def _no_rank(job_id: str, worker: str) -> RefusedError:
    return RefusedError(
        Reason.ROLE,
        f"worker {worker} has no rank in the present attempt of job {job_id}",
        next_step="Stop, wipe the job's data, and claim again",
    )
