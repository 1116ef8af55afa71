"""Stores the reports of workers that say something new, many in one transaction."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sqlalchemy import bindparam, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import ranks, row_updates
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob, job_of
from keyquorum_coordinator.jobs.stored.states import HELD, JobState
from keyquorum_coordinator.storage.database import JobRow

_HAS_RANKS = select(RankRow.rank).where(RankRow.job_id == JobRow.job_id).exists()
_JOBS = select(JobRow, _HAS_RANKS).where(JobRow.job_id.in_(bindparam("jobs")))


@dataclass(frozen=True, slots=True, eq=False)
class WorkerReport:
    """Each of the ``steps`` is a state and its detail."""

    job_id: str
    worker: str
    steps: Sequence[tuple[JobState, str]]
    keeps_output: bool
    seat: str


def store_all(
    reports: Sequence[WorkerReport], session: Session, now: int
) -> dict[WorkerReport, tuple[StoredJob | None, bool]]:
    """For each report about a job that exists: the job if its worker still holds it, and whether it has changed."""
    found = session.execute(_JOBS, {"jobs": [each.job_id for each in reports]})
    rows = {row.job_id: (row, has_ranks) for row, has_ranks in found}
    return {each: _store(session, each, *rows[each.job_id], now) for each in reports if each.job_id in rows}


def _store(
    session: Session, report: WorkerReport, row: JobRow, has_ranks: bool, now: int
) -> tuple[StoredJob | None, bool]:
    if row.worker != report.worker or row.state not in HELD:
        return None, False
    # A worker with the first rank's name could use up attempts, or make a cancellation discard the output.
    if has_ranks and ranks.outdated(session, row.job_id, report.seat):
        return None, False
    row.heartbeat_at, row.keeps_output = now, report.keeps_output
    changed = row_updates.pass_through(session, row, report.steps, now)
    return job_of(row), changed
