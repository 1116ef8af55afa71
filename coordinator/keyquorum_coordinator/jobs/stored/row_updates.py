"""Changes to the stored row of a job. Each function is called inside a transaction.

Every change of state is recorded as an event, and the end of a job also as a leaf for the ledger.
"""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import bindparam, event, func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import gpu_time, ranks
from keyquorum_coordinator.jobs.stored.ledger_entries import result_entry
from keyquorum_coordinator.jobs.stored.live_artifacts import distrust_checkpoints, made_progress
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob, job_of
from keyquorum_coordinator.jobs.stored.states import (
    FINAL,
    HELD,
    MAX_ATTEMPTS,
    JobState,
    after_silence,
    check_move,
    is_legal,
)
from keyquorum_coordinator.ledger.outbox import enter
from keyquorum_coordinator.storage.database import EventRow, JobRow, QuarantineRow
from keyquorum_coordinator.storage.errors import dump_error
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_coordinator.storage.rows import add_row, by_key, copies
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.times import duration, moment
from keyquorum_runtime import tracing

MAX_DETAIL = 1024
MAX_EVENTS_PER_ATTEMPT = 1000
"""After this many events per attempt, a worker's reports only count as signs of life. State changes are always
stored."""
MAX_CREDITS = 10
"""So many times in a day, a checkpoint gives a job new attempts."""
_DAY = 86400
_CREDITED = "this attempt has saved a checkpoint, so attempts count from it"
_NOT_CREDITED = f"this attempt counts although it has saved a checkpoint: {MAX_CREDITS} others were lost within a day"
_IN_FORCE = select(QuarantineRow).filter_by(worker=bindparam("worker"), lifted_at=None).limit(1)


def quarantine_of(session: Session, worker: str) -> QuarantineRow | None:
    """The worker's quarantine entry in force, or None."""
    return session.scalars(_IN_FORCE, {"worker": worker}).first()


def check_quarantine(session: Session, worker: str) -> None:
    """Raises :class:`RefusedError` (``QUARANTINED``) for a worker that gets no jobs."""
    entry = quarantine_of(session, worker)
    if entry is not None:
        raise RefusedError(
            Reason.QUARANTINED,
            f"worker {worker} is in quarantine and gets no jobs",
            expected="a worker whose attestation never failed, or a quarantine that was lifted",
            actual=f"entry {entry.number}: {entry.reason}",
            next_step="The coordinator's admin finds the reason with `keyquorum-coordinator worker list`",
        )


def claim(session: Session, row: JobRow, worker: str, now: int, others: Sequence[str] = ()) -> StoredJob:
    """``others`` are the workers of the ranks from 1 on."""
    row.worker = worker
    row.attempts += 1
    row.heartbeat_at = now
    names = ", ".join([worker, *others])
    move(session, row, JobState.CLAIMED, now, f"by {names}, attempt {row.attempts} of {MAX_ATTEMPTS}")
    return job_of(row)


def row_of(session: Session, job_id: str) -> JobRow:
    row = by_key(session, JobRow, job_id)
    if row is None:
        raise not_found(job_id)
    session.info["job"] = row  # a session forgets a row that no one refers to, and would read it again
    return row


def not_found(job_id: str) -> StateError:
    step = "`keyquorum job list` shows your jobs."
    return StateError(Reason.NOT_FOUND, "no such job", actual=job_id[:26], next_step=step)


def lost(job_id: str) -> StateError:
    step = "Submit it again, or ask the coordinator's admin to put back a newer copy of the store."
    return StateError(Reason.NOT_FOUND, "no such job: the coordinator has lost it", actual=job_id[:26], next_step=step)


def move(
    session: Session, row: JobRow, to: JobState, now: int, detail: str = "", error: KeyquorumError | None = None
) -> None:
    if row.cancelling is not None and to is not JobState.UPLOADING:  # it ends as cancelled, whatever its worker does
        to, detail, error = JobState.CANCELLED, row.cancelling, None
        row.cancelling = None
    check_move(row.job_id, JobState(row.state), to)
    if row.state in HELD and (to not in HELD or to is JobState.CLAIMED):
        gpu_time.count_attempt(session, row, now)
    if to is JobState.READY and row.state in HELD:
        ranks.clear(session, row.job_id)
        row.heartbeat_at = None
    if to is JobState.READY or to in FINAL:  # an attempt that is lost with the database is repeated
        durable_objects.changed(session, durable_objects.JOB, row.job_id)
    row.state = to
    row.updated_at = now
    if error is not None and to in FINAL:
        row.error = dump_error(error)
    append(session, row, now, detail, error)
    if to in FINAL:
        enter(session, result_entry(session, row, now, error), row.job_id)
    if tracing.enabled("coordinator"):
        span = tracing.Span("coordinator", f"job {to}", row.job_id, worker=row.worker or "")
        failure = error or (Reason.JOB_FAILED if to is JobState.FAILED else None)
        event.listen(session, "after_commit", lambda _: span.end(failure))  # a span that never ends is not sent


def pass_through(session: Session, row: JobRow, steps: Sequence[tuple[JobState, str]], now: int) -> bool:
    """Record a worker's steps, each a state and its detail. Returns whether any of them was news."""
    before = row.last_event
    for state, detail in steps:
        if is_legal(JobState(row.state), state):
            move(session, row, state, now, detail)
        elif row.state == state and detail and is_news(session, row, detail):
            append(session, row, now, detail, None)
    return row.last_event > before


def cancel(session: Session, row: JobRow, now: int, why: str) -> None:
    """Cancel the job. If its program has started, the job ends when its worker has delivered the output so far."""
    if row.state == JobState.CANCELLED or row.cancelling is not None:
        return
    if row.keeps_output and row.state in (JobState.RUNNING, JobState.UPLOADING):
        row.cancelling = why[:MAX_DETAIL]
        durable_objects.changed(session, durable_objects.JOB, row.job_id)
        row.updated_at = now
        append(session, row, now, "cancelled: the worker delivers the log and the output so far", None)
    else:
        move(session, row, JobState.CANCELLED, now, why)


def is_news(session: Session, row: JobRow, detail: str) -> bool:
    """Whether to store a report as an event: it says something new, and there are not too many events."""
    if row.last_event >= MAX_EVENTS_PER_ATTEMPT * row.attempts:
        return False
    found = copies(within(session), EventRow, "job_id = ? AND sequence = ?", row.job_id, row.last_event)
    return not found or (found[0].state, found[0].detail) != (row.state, detail[:MAX_DETAIL])


def append(session: Session, row: JobRow, now: int, detail: str, error: KeyquorumError | None) -> None:
    row.last_event += 1
    add_row(
        within(session),
        EventRow,
        job_id=row.job_id,
        sequence=row.last_event,
        time=now,
        state=str(row.state),
        detail=detail[:MAX_DETAIL],
        error=dump_error(error),
    )


def expired(row: JobRow, now: int) -> RefusedError:
    return RefusedError(
        Reason.EXPIRED,
        f"the time window of job {row.job_id} has expired",
        expected=f"before {moment(row.not_after)}",
        actual=moment(now),
        next_step="Submit the job again with a new time window",
    )


def gave_up(row: JobRow, what: str) -> UnavailableError:
    return UnavailableError(
        Reason.JOB_FAILED,
        f"worker {row.worker} {what}, and the job has no attempts left",
        expected=f"at most {MAX_ATTEMPTS} attempts",
        actual=row.attempts,
        next_step="Look at the workers' logs, then submit the job again",
    )


def not_held(job_id: str, state: JobState, holder: str, worker: str) -> RefusedError:
    return RefusedError(
        Reason.ROLE,
        f"worker {worker} does not hold job {job_id}",
        expected="the worker that holds the job",
        actual=f"{state}, held by {holder if holder and state in HELD else 'no worker'}",
        next_step="Stop, wipe the job's data, and claim again",
    )


def claim_again(session: Session, row: JobRow, now: int) -> bool:
    """Whether the worker may continue the job. If not, the job has ended."""
    if row.state == JobState.CLAIMED:
        row.heartbeat_at = now
        return True
    credit_progress(session, row, now)
    if row.attempts >= MAX_ATTEMPTS:
        move(session, row, JobState.FAILED, now, "", gave_up(row, "was restarted"))
        return False
    row.attempts += 1
    move(session, row, JobState.CLAIMED, now, f"by {row.worker} again, attempt {row.attempts} of {MAX_ATTEMPTS}")
    row.heartbeat_at = now  # after the move, which counts the lost attempt until its last sign of life
    return row.state == JobState.CLAIMED


def credit_progress(session: Session, row: JobRow, now: int) -> None:
    """Count attempts from the last one that stored a checkpoint, so that a long job survives many preemptions.

    A checkpoint is encrypted, and may hold nothing new. So a job that saves one and then always fails must end, too."""
    if not made_progress(session, row.job_id):
        return
    credits = select(func.count()).where(
        EventRow.job_id == row.job_id, EventRow.detail == _CREDITED, EventRow.time > now - _DAY
    )
    if (session.scalar(credits) or 0) >= MAX_CREDITS:
        append(session, row, now, _NOT_CREDITED, None)
        return
    append(session, row, now, _CREDITED, None)
    row.attempts = 1


def take_away(session: Session, row: JobRow, now: int, seconds: int) -> None:
    worker = row.worker
    credit_progress(session, row, now)
    to = after_silence(row.attempts, row.not_after <= now)
    if to is JobState.READY:
        row.worker = None
        detail = f"no news from worker {worker} for {duration(seconds)}; attempt {row.attempts} of {MAX_ATTEMPTS} lost"
        move(session, row, to, now, detail)
    else:
        error = expired(row, now) if to is JobState.EXPIRED else gave_up(row, "stopped answering")
        move(session, row, to, now, "", error)


def lose_rank(session: Session, row: JobRow, now: int, what: str) -> None:
    """Take the job from all of its ranks, because one is gone."""
    if row.state in (JobState.RUNNING, JobState.UPLOADING):
        credit_progress(session, row, now)
    to = vacate(row, now)
    no_attempts = UnavailableError(
        Reason.JOB_FAILED,
        f"{what}, and the job has no attempts left",
        next_step="Look at the workers' logs, then submit the job again",
    )
    error = {JobState.FAILED: no_attempts, JobState.EXPIRED: expired(row, now)}.get(to)
    move(session, row, to, now, f"{what}, so all ranks stop", error)


def vacate(row: JobRow, now: int, *, counts: bool = True) -> JobState:
    """Take the job from its worker before its end. Returns its next state, to which the caller moves it.

    This is an attempt only if the job's program had started, and if ``counts`` is set."""
    ran = counts and row.state in (JobState.RUNNING, JobState.UPLOADING)
    if not ran:
        row.attempts -= 1
    to = after_silence(row.attempts if ran else 0, row.not_after <= now)
    if to is JobState.READY:
        row.worker = None
    return to


def take_all(session: Session, worker: str, why: KeyquorumError, now: int) -> list[StoredJob]:
    """Take all jobs from a worker because of ``why``. Jobs with attempts left become ready again."""
    ranks.withdraw(session, worker)  # its offer would still become a rank
    seated = JobRow.job_id.in_(select(RankRow.job_id).where(RankRow.worker == worker))
    held = session.scalars(select(JobRow).where((JobRow.worker == worker) | seated, JobRow.state.in_(HELD))).all()
    out = []
    for row in held:
        distrust_checkpoints(session, row.job_id)
        to = vacate(row, now)
        move(session, row, to, now, why.message, why if to is JobState.FAILED else None)
        out.append(job_of(row))
    return out
