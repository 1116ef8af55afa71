"""Deletes finished jobs, at their owner's request or after the retention time, and expires abandoned submits.

Objects are deleted before the rows that lead to them, so the next attempt completes an interrupted deletion. The
ledger keeps its leaves. The parts of a deleted job stay while unfinished jobs use them. The sweep then deletes them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from sqlalchemy import false, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.data import retained_headers, stored_results
from keyquorum_coordinator.data.job_outputs import StoredOutputs
from keyquorum_coordinator.jobs.releasing.evidence import forget_old
from keyquorum_coordinator.jobs.stored import row_updates
from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.jobs.stored.records import StoredJob, job_of
from keyquorum_coordinator.jobs.stored.states import FINAL, HELD, UNFINISHED, JobState
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.jobs.stored.uncommitted import abandoned, why_expired
from keyquorum_coordinator.ledger.outbox import Outbox, request_id
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.storage.database import ArtifactRow, JobRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.entries.types import ResultEntry, parse_ledger_entry
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.job.attachments import APART_KINDS, SHARED_KIND
from keyquorum_core.job.ranks import CHECKPOINT_PARTS, RANK_KINDS
from keyquorum_runtime.system.logs import logger

_EVERY_SECONDS: Final = 300.0
_AT_ONCE: Final = 256
_SHARED: Final = (
    select(ArtifactRow.generation)
    .join(JobRow)
    .where(ArtifactRow.kind.in_((SHARED_KIND, *APART_KINDS)), JobRow.state.in_(UNFINISHED))
    .correlate(None)
)
"""The jobs whose files unfinished jobs need."""
_USELESS: Final = (
    ~ArtifactRow.complete
    | JobRow.opening.is_(None)
    | ArtifactRow.kind.in_(sorted(RANK_KINDS.keys() - CHECKPOINT_PARTS.keys()))
    | (ArtifactRow.kind.in_(sorted(CHECKPOINT_PARTS)) & (JobRow.state == JobState.COMPLETED))
)
"""The artifacts that a finished job no longer needs. A job that did not complete keeps its checkpoints."""

_log = logger()


class Retention:
    """Finished jobs are kept for ``days`` days. With 0, they are kept until their owners delete them."""

    def __init__(
        self,
        jobs: JobStore,
        artifacts: ArtifactStore,
        outbox: Outbox,
        sequencer: Sequencer,
        *,
        days: int,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._jobs = jobs
        self._database = jobs.database
        self._artifacts = artifacts
        self._outbox = outbox
        self._sequencer = sequencer
        self._seconds = days * 86400
        self._clock = clock

    async def delete(self, owner: str, job_id: str) -> bool:
        """Delete the owner's job. False if it has no such job.

        Raises :class:`StateError` if the job has not ended, or its array still needs its folder."""
        query = select(JobRow.state).where(JobRow.job_id == job_id, JobRow.owner == owner)
        state = await self._database.read(lambda session: session.scalar(query))
        if state is None:
            return False
        if state not in FINAL:
            raise StateError(
                Reason.STATE,
                f"job {job_id} has not finished, so it can't be deleted",
                expected=" or ".join(FINAL),
                actual=state,
                next_step="Cancel it, and wait until it has finished",
            )
        needed = _SHARED.where(JobRow.owner == owner, ArtifactRow.generation == job_id).limit(1)
        if await self._database.read(lambda session: session.scalar(needed.where(ArtifactRow.kind == SHARED_KIND))):
            raise StateError(
                Reason.STATE,
                f"job {job_id} holds files of an array that has not finished, so it can't be deleted",
                next_step="Wait for the other jobs, or cancel them",
            )
        await self._outbox.settle(request_id(ResultEntry.TYPE, job_id))
        own = select(ArtifactRow.kind).where(ArtifactRow.job_id == job_id)
        kinds = set(await self._database.read(lambda session: session.scalars(own).all()))
        await self._database.write(partial(stored_results.note_deletion, job_id, int(self._clock())))
        await StoredOutputs(self._database, self._artifacts.objects).delete_unsigned(job_id)

        def hide(session: Session) -> bool:
            """From now on, no further job can take its parts. Returns whether one has."""
            session.execute(update(JobRow).filter_by(job_id=job_id).values(deleted=True, idempotency_tag=None))
            durable_objects.changed(session, durable_objects.JOB, job_id)
            return session.scalar(needed) is not None

        if not kinds.isdisjoint(APART_KINDS) and await self._database.write(hide):
            for kind in kinds.difference(APART_KINDS):
                await self._artifacts.remove(job_id, kind)
            return True
        await self._artifacts.remove(job_id)
        await self._database.write(lambda session: _delete_rows(session, job_id))
        _log.info("job.deleted", job=job_id)
        return True

    async def refuse_deleted(self, job_id: str) -> None:
        """Raises :class:`StateError` (``EXISTS``) for a deleted job, because the ledger has one end for each job."""
        ended = await self._sequencer.find(request_id(ResultEntry.TYPE, job_id)) is not None
        if ended and await self._database.read(lambda session: session.get(JobRow, job_id) is None):
            raise StateError(Reason.EXISTS, f"job {job_id} has finished and was deleted", next_step="Submit a new job")

    async def refuse_ended(self, job_id: str) -> None:
        """End the job, and raise :class:`StateError` (``STATE``), if the ledger has its end. A restored database lacks
        that end if the store has lost its record, or hides it."""
        await self._sequencer.require_writable()
        found = await self._sequencer.find(request_id(ResultEntry.TYPE, job_id))
        if found is None:
            return
        end = parse_ledger_entry(found[1])
        outcome = end.outcome if isinstance(end, ResultEntry) else "ended"
        error = StateError(
            Reason.STATE, f"job {job_id} is {outcome} in the ledger, but the coordinator has lost the record of its end"
        )

        def work(session: Session) -> StoredJob:
            row = row_updates.row_of(session, job_id)
            if row.state in HELD:
                to = JobState.CANCELLED if outcome == JobState.CANCELLED else JobState.FAILED
                row_updates.move(session, row, to, int(self._clock()), error.message, error)
            return job_of(row)

        self._jobs.heard([await self._database.write(work)])
        raise error

    async def run(self, caught_up: Callable[[], Awaitable[None]]) -> None:
        """Sweep regularly, each time after ``caught_up`` has returned. Runs until it is cancelled."""
        while True:
            await self._sequencer.writable()
            await asyncio.sleep(_EVERY_SECONDS)  # after an outage, waiting clients come back first
            await caught_up()
            try:
                while self._sequencer.problem is None and await self.sweep():
                    pass
            except KeyquorumError as error:
                _log.error("retention.delayed", reason=str(error.reason), message=error.message)

    async def sweep(self) -> bool:
        """Expire abandoned submits, then delete old jobs and useless artifacts. Returns whether there may be more."""
        now = int(self._clock())
        expired = await self._database.write(lambda session: _expire(session, now))
        self._jobs.heard(expired)
        ended = JobRow.state.in_(FINAL)
        rest = select(ArtifactRow.job_id, ArtifactRow.kind).join(JobRow).where(_USELESS, ended).limit(_AT_ONCE)
        artifacts = await self._database.read(lambda session: session.execute(rest).all())
        for job_id, kind in artifacts:
            await self._artifacts.remove(job_id, kind)
        is_old = JobRow.updated_at < now - self._seconds if self._seconds else false()
        due = select(JobRow.owner, JobRow.job_id).where(ended, is_old | JobRow.deleted.is_not(None)).limit(_AT_ONCE)
        due = due.where(JobRow.job_id.not_in(_SHARED))
        old = await self._database.read(lambda session: session.execute(due).all())
        for owner, job_id in old:
            await self.delete(owner, job_id)
        more = await self._database.write(lambda session: forget_old(now, session))
        return more or _AT_ONCE in (len(expired), len(artifacts), len(old))


def _expire(session: Session, now: int) -> list[StoredJob]:
    rows = session.scalars(select(JobRow).where(abandoned(now)).limit(_AT_ONCE)).all()
    for row in rows:
        row_updates.move(session, row, JobState.EXPIRED, now, "", why_expired(JobState(row.state)))
    return [job_of(row) for row in rows]


def _delete_rows(session: Session, job_id: str) -> None:
    retained_headers.forget([job_id], session)
    durable_objects.delete_all(session, durable_objects.JOB, JobRow.job_id == job_id)
