"""Finds the jobs whose time is up: their window has ended, or their worker is silent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from sqlalchemy import bindparam, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import ranks as seats
from keyquorum_coordinator.jobs.stored import row_updates
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob, job_of
from keyquorum_coordinator.jobs.stored.states import HELD, WAITING, JobState
from keyquorum_coordinator.storage.database import Database, JobRow
from keyquorum_core.errors import UnavailableError
from keyquorum_core.times import duration

_TAKEN_SECONDS: Final = 10
"""How long a worker may take to report that it has received a job. Then the next one gets it."""
_MASS_START: Final = 8
"""If so many workers owe that report together, the cause of a delay is load. They then get the whole timeout."""
_REPORTS_PER_SECOND: Final = 400
"""How many repeated reports a coordinator wants to get."""
_DELIVERY_SECONDS: Final = 3600
"""How long a worker may take to deliver the output of a cancelled job."""

# They are needed every second, and building them takes longer than running them.
_UNDELIVERED: Final = JobRow.cancelling.is_not(None) & (JobRow.updated_at < bindparam("cancelled_before"))
_TOO_LATE: Final = JobRow.state.in_(WAITING) & (JobRow.not_after <= bindparam("now"))
_DUE: Final = _TOO_LATE | (JobRow.state.in_(HELD) & _UNDELIVERED)
_SILENT: Final = (
    (JobRow.state.in_(HELD) & (JobRow.heartbeat_at < bindparam("silent_since")))
    | ((JobRow.state == JobState.CLAIMED) & (JobRow.heartbeat_at < bindparam("claimed_before")))
    # Ranks can share a name, so each has its own sign of life.
) & ~select(RankRow.rank).where(RankRow.job_id == JobRow.job_id).exists()
_LOST: Final = seats.at_work().where(RankRow.heartbeat_at < bindparam("rank_silent_since"))
_ANY_DUE_OR_LOST: Final = select(_LOST.exists() | select(JobRow.job_id).where(_DUE).exists())
_CLAIMED: Final = select(JobRow.job_id).where(JobRow.state == JobState.CLAIMED).limit(_MASS_START)
_SILENT_HOLDERS: Final = select(JobRow.job_id, JobRow.worker, JobRow.state, JobRow.heartbeat_at).where(_SILENT)


class Deadlines:
    """A worker loses its job after ``timeout`` seconds without a sign of life."""

    def __init__(self, database: Database, clock: Callable[[], float], timeout: int) -> None:
        self._database = database
        self._clock = clock
        self._timeout = timeout
        # Workers could not reach this coordinator while it or its database was down, so their silence counts from then.
        self._started = clock()
        self._seen: dict[tuple[str, str], float] = {}  # by job and worker: only signs of life from its holder count

    def touch(self, job_id: str, worker: str) -> None:
        self._seen[job_id, worker] = self._clock()

    def report_pause(self) -> int:
        """The seconds that workers may wait between two reports that say nothing new. It grows with the fleet."""
        return min(len(self._seen) // _REPORTS_PER_SECOND, self._timeout // 2)

    async def sweep(self) -> list[StoredJob]:
        """Take jobs from silent workers, and expire jobs whose time window is over. Returns the changed jobs."""
        now = int(self._clock())
        self._seen = {each: at for each, at in self._seen.items() if at > now - self._timeout}

        seen = dict(self._seen)

        hasty = True

        def patience(job_id: str, worker: str | None, state: str) -> int:
            # Another coordinator may have given out the job, and have the first report in its queue, or be restarting.
            return self._patience(state) if hasty and (job_id, worker) in seen else self._timeout

        def overdue(job_id: str, worker: str | None, state: str, stored_at: int | None) -> bool:
            latest = max(self._started, seen.get((job_id, worker or ""), 0), stored_at or 0)
            return latest < now - patience(job_id, worker, state)

        since = now - self._timeout
        times = {
            "now": now,
            "cancelled_before": now - _DELIVERY_SECONDS,
            "silent_since": since,
            "claimed_before": now - self._patience(JobState.CLAIMED),
            "rank_silent_since": since if self._started < since else 0,
        }

        def look(session: Session) -> bool:
            nonlocal hasty
            silent = session.execute(_SILENT_HOLDERS, times).all()
            hasty = not silent or len(session.execute(_CLAIMED).all()) < _MASS_START
            return bool(session.scalar(_ANY_DUE_OR_LOST, times)) or any(overdue(*row) for row in silent)

        def work(session: Session) -> list[StoredJob]:
            out = []
            for row in session.scalars(select(JobRow).where(_DUE), times):
                row_updates.move(session, row, JobState.EXPIRED, now, "", row_updates.expired(row, now))
                out.append(job_of(row))
            for row in session.scalars(select(JobRow).where(_SILENT), times):
                if overdue(row.job_id, row.worker, row.state, row.heartbeat_at):
                    row_updates.take_away(session, row, now, patience(row.job_id, row.worker, row.state))
                    out.append(job_of(row))
            ranks = {each.job_id: f"rank {each.rank} on {each.worker}" for each in session.scalars(_LOST, times)}
            for job_id, rank in ranks.items():
                row = row_updates.row_of(session, job_id)
                row_updates.lose_rank(session, row, now, f"{rank} was silent for {duration(self._timeout)}")
                out.append(job_of(row))
            return out

        try:
            return await self._database.write(work) if await self._database.read(look) else []
        except UnavailableError:
            self._started = now  # workers could not report either, so their silence counts from now
            raise

    def _patience(self, state: str) -> int:
        """How many seconds a worker may be silent."""
        return min(self._timeout, _TAKEN_SECONDS) if state == JobState.CLAIMED else self._timeout
