"""Stores the reports of workers that say nothing new, many in one transaction.

A busy worker reports every five seconds, and almost always repeats itself. With a transaction for each report, a few
hundred in a second would be the limit of all coordinators together, because their transactions take turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from sqlalchemy import select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.storage.database import Database, JobRow
from keyquorum_core.cache import Cache

__all__ = ["Heartbeats"]

_KEPT: Final = 100_000
_AT_ONCE: Final = 500
_BUSY: Final = 4
"""After a transaction with this many reports, the next one waits for more."""
_PAUSE: Final = 0.1

_Beat = tuple[str, str, str]
"""A job, its worker, and its state."""


class Heartbeats:
    """Use it from the event loop only. ``clock`` returns unix seconds."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        self._database = database
        self._clock = clock
        self._last: Cache[str, tuple[int, _Beat]] = Cache(_KEPT)
        self._waiting: list[tuple[_Beat, asyncio.Future[bool]]] = []
        self._writing: asyncio.Task[None] | None = None

    def stored(self, job: StoredJob, report: tuple[object, ...]) -> None:
        """Remember the report that was just stored for this job."""
        self._last[job.job_id] = hash(report), (job.job_id, job.worker, job.state)

    async def repeats(self, job_id: str, worker: str, report: tuple[object, ...]) -> bool:
        """Store a sign of life if the report is the same as the last one, and nothing has happened to the job since.
        Otherwise returns False: the caller must then store the report. Raises ``STORAGE``."""
        last = self._last.use(job_id)
        if last is None or last[0] != hash(report) or last[1][1] != worker:
            return False
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting.append((last[1], done))
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write())
        return await done

    async def _write(self) -> None:
        while self._waiting:
            batch, self._waiting = self._waiting[:_AT_ONCE], self._waiting[_AT_ONCE:]
            try:
                alive = await self._database.write(partial(_store, {beat for beat, _ in batch}, int(self._clock())))
            except Exception as error:
                for _, done in batch:
                    if not done.done():
                        done.set_exception(error)
                continue
            for beat, done in batch:
                if not done.done():  # otherwise the worker has hung up
                    done.set_result(beat in alive)
            if len(batch) >= _BUSY and len(self._waiting) < _AT_ONCE:
                await asyncio.sleep(_PAUSE)


def _store(beats: Collection[_Beat], now: int, session: Session) -> set[_Beat]:
    """Returns those that are still true, and whose job is not being cancelled."""
    named = JobRow.job_id.in_([job_id for job_id, _, _ in beats])
    query = select(JobRow.job_id, JobRow.worker, JobRow.state).where(named, JobRow.cancelling.is_(None))
    alive = {(job_id, worker or "", state) for job_id, worker, state in session.execute(query)} & set(beats)
    change = update(JobRow).where(JobRow.job_id.in_([job_id for job_id, _, _ in alive])).values(heartbeat_at=now)
    session.connection().execute(change)
    return alive
