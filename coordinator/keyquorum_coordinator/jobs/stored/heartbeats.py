"""Stores the reports of workers that say nothing new, many in one transaction.

A busy worker reports every five seconds, and almost always repeats itself. With a transaction for each report, a few
hundred in a second would be the limit of all coordinators together, because their transactions take turns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.group_commit import GroupedWrites
from keyquorum_coordinator.storage.plain_sql import marks, within
from keyquorum_core.cache import Cache

_KEPT: Final = 100_000
_BUSY: Final = 4
"""After a transaction with this many reports, the next one waits for more."""

_UNCANCELLED: Final = "SELECT job_id, worker, state FROM jobs WHERE job_id IN ({}) AND cancelling IS NULL"
_ALIVE: Final = "UPDATE jobs SET heartbeat_at = ? WHERE job_id IN ({})"

_Beat = tuple[str, str, str]
"""A job, its worker, and its state."""


class Heartbeats:
    """Use it from the event loop only. ``clock`` returns unix seconds."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last: Cache[str, tuple[int, _Beat]] = Cache(_KEPT)
        self._writes = GroupedWrites(database, self._store_now, lambda size: size >= _BUSY)

    def stored(self, job: StoredJob, report: tuple[object, ...]) -> None:
        """Remember the report that was just stored for this job."""
        self._last[job.job_id] = hash(report), (job.job_id, job.worker, job.state)

    async def repeats(self, job_id: str, worker: str, report: tuple[object, ...]) -> bool:
        """Store a sign of life if the report is the same as the last one, and nothing has happened to the job since.
        Otherwise returns False: the caller must then store the report. Raises ``STORAGE``."""
        last = self._last.use(job_id)
        if last is None or last[0] != hash(report) or last[1][1] != worker:
            return False
        return last[1] in await self._writes.write(last[1])

    def _store_now(self, beats: Sequence[_Beat], session: Session) -> set[_Beat]:
        return _store(set(beats), int(self._clock()), session)


def _store(beats: Collection[_Beat], now: int, session: Session) -> set[_Beat]:
    """Returns those that are still true, and whose job is not being cancelled."""
    database = within(session)
    named = tuple(job_id for job_id, _, _ in beats)
    rows = database.execute(_UNCANCELLED.format(marks(len(named))), named).fetchall()
    alive = {(job_id, worker or "", state) for job_id, worker, state in rows} & set(beats)
    if alive:
        database.execute(_ALIVE.format(marks(len(alive))), (now, *(job_id for job_id, _, _ in alive)))
    return alive
