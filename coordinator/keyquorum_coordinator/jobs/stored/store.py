"""The table of jobs. Each change and the event that reports it are stored in one transaction.

Changes are stored before the answer to the owner or worker is sent. A coordinator that is killed at any moment
therefore continues, after a restart, from what its callers know. The allowed moves are in
:mod:`~keyquorum_coordinator.jobs.stored.states`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from weakref import WeakValueDictionary

from sqlalchemy import bindparam, func, select, tuple_
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import gpu_time, idempotency, ranks, reports, row_updates, uncommitted
from keyquorum_coordinator.jobs.stored.deadlines import Deadlines
from keyquorum_coordinator.jobs.stored.heartbeats import Heartbeats
from keyquorum_coordinator.jobs.stored.live_artifacts import drop_pieces
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob, StoredJobEvent, event_of, job_of
from keyquorum_coordinator.jobs.stored.states import (
    FINAL,
    HELD,
    UNFINISHED,
    JobState,
    illegal,
    is_legal,
)
from keyquorum_coordinator.ledger.outbox import enter
from keyquorum_coordinator.storage.database import Database, EventRow, JobRow
from keyquorum_coordinator.storage.group_commit import GroupedWrites
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, marks, within
from keyquorum_coordinator.storage.rows import add_row, by_key, copies
from keyquorum_core.entries.types import JobSubmitted
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.job.statements import KeyCommitment
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.waiting import to_the_end

MAX_EVENTS_PER_READ = 200
_MAX_COUNTED = 10_000
_BUSY = 4  # after a transaction with this many reports, the next one waits for more
_OWNER_FIRST_SECONDS = 0.01  # the leaf about a job's end lets the answer to the waiting owner go first
# The states that a worker reports. "downloading" belongs to the end of attesting and is shown in the event's detail.
_REPORTED = {
    "attesting": JobState.ATTESTING,
    "downloading": JobState.ATTESTING,
    "running": JobState.RUNNING,
    "uploading": JobState.UPLOADING,
}
_IF_READY = (
    select(JobRow)
    .where(JobRow.job_id == bindparam("job"), JobRow.state == JobState.READY, JobRow.not_after > bindparam("now"))
    .with_for_update(skip_locked=True)
)
# A rank of a worker that was started for its job never belongs to the queue's worker of the same name.
_LED_BY_NAMED = select(RankRow.job_id).where(RankRow.rank == 0, RankRow.instance != "")
_LEFT = (
    (JobRow.worker == bindparam("worker"))
    & JobRow.job_id.not_in(_LED_BY_NAMED)
    & JobRow.state.in_(HELD)
    & JobRow.job_id.not_in(bindparam("running"))
)
_ANY_LEFT = select(JobRow.job_id).where(_LEFT).limit(1)
_HELD = marks(len(HELD))
_ANYTHING = (
    f"SELECT 1 FROM jobs WHERE worker = ? AND state IN ({_HELD})"  # noqa: S608 - only marks
    f" UNION ALL SELECT 1 FROM seats JOIN jobs USING (job_id) WHERE seats.worker = ? AND state IN ({_HELD})"
    " UNION ALL SELECT 1 FROM offers WHERE worker = ?"
    " UNION ALL SELECT 1 FROM worker_quarantine WHERE worker = ? AND lifted_at IS NULL LIMIT 1"
)
Also = Callable[[Session], None]
"""More work for the transaction that changes a job. It is called after the checks, and only if the job changes."""


@dataclass(frozen=True, slots=True)
class NewJob:
    """The facts of a checked manifest, and its ledger leaf. ``not_after`` is unix seconds."""

    job_id: str
    owner: str
    owner_fingerprint: str
    key_id: str
    epoch: int
    manifest: bytes
    not_after: int
    leaf: JobSubmitted
    priority: int = 0
    sealed_name: bytes = b""
    idempotency_tag: bytes = b""
    idempotency_mac: bytes = b""


class JobStore:
    """Reads and changes the stored jobs.

    A worker loses its job after ``worker_timeout`` seconds without a sign of life. ``on_leaf`` is called when a leaf
    about the end of a job is in the outbox."""

    def __init__(
        self,
        database: Database,
        *,
        clock: Callable[[], float] = time.time,
        worker_timeout: int = 30,
        max_open_jobs_per_owner: int = 256,
        on_leaf: Callable[[], None] = lambda: None,
    ) -> None:
        self.database = database
        self._clock = clock
        self._deadlines = Deadlines(database, clock, worker_timeout)
        self._heartbeats = Heartbeats(database, clock)
        self._reports = GroupedWrites(database, self._store_reports, lambda size: size >= _BUSY)
        self._max_open = max_open_jobs_per_owner
        self._on_leaf = on_leaf
        # Weak references: an event disappears with its last waiter, also for a job that never changes again.
        self._changes: WeakValueDictionary[str, asyncio.Event] = WeakValueDictionary()
        self._ends: WeakValueDictionary[str, asyncio.Event] = WeakValueDictionary()
        self._ready: Callable[[], object] = lambda: None
        self._confirmed: dict[str, bool] = {}  # by job; an opening never changes

    def on_ready(self, call: Callable[[], object]) -> None:
        """Call ``call`` whenever a job becomes ready."""
        self._ready = call

    # -- reading ------------------------------------------------------------------------------------------------------

    async def get(self, job_id: str) -> StoredJob:
        """The job. Raises :class:`StateError` (``NOT_FOUND``)."""
        return await self.database.read_single(lambda database: load_job(database, job_id))

    async def of_owner(self, owner: str, limit: int, after: str, most_bytes: int) -> tuple[list[StoredJob], bool]:
        """A page of the owner's jobs, newest first, and whether more follow.

        It begins behind the job ``after``, and ends at ``limit`` jobs or at ``most_bytes`` of their documents."""
        order = JobRow.created_at, JobRow.created_micros, JobRow.job_id
        newest = [column.desc() for column in order]
        size = func.length(JobRow.manifest) + func.coalesce(func.length(JobRow.opening), 0)

        def work(session: Session) -> tuple[list[StoredJob], bool]:
            query = select(JobRow.job_id, size).where(JobRow.owner == owner, JobRow.deleted.is_(None)).order_by(*newest)
            if after:
                last = by_key(session, JobRow, after)
                if last is None or last.owner != owner:
                    raise StateError(Reason.NOT_FOUND, "no such job", actual=after[:26])
                query = query.where(tuple_(*order) < (last.created_at, last.created_micros, last.job_id))
            found = session.execute(query.limit(limit + 1)).all()
            before = accumulate((row[1] for row in found), initial=0)
            page = [row[0] for row, used in zip(found[:limit], before, strict=False) if used < most_bytes]
            rows = session.scalars(select(JobRow).where(JobRow.job_id.in_(page)).order_by(*newest))
            return [job_of(row) for row in rows], len(page) < len(found)

        return await self.database.read(work)

    async def unconfirmed(self) -> int:
        """The number of unfinished jobs whose owners could not confirm the key. At most 10,000 jobs are counted."""
        waiting = JobRow.state.in_(UNFINISHED) & JobRow.opening.is_not(None)

        def count(session: Session) -> int:
            def confirmed(job_id: str) -> bool:
                opening = session.scalar(select(JobRow.opening).where(JobRow.job_id == job_id)) or b""
                return KeyCommitment.peek(opening).confirmed

            known = self._confirmed
            jobs = list(session.scalars(select(JobRow.job_id).where(waiting).limit(_MAX_COUNTED)))
            self._confirmed = {each: known[each] if each in known else confirmed(each) for each in jobs}
            return sum(not each for each in self._confirmed.values())

        return await self.database.read(count)

    async def events(self, job_id: str, after: int) -> list[StoredJobEvent]:
        """Events with a number above ``after``, in order. At most 200 are returned."""
        return await self.database.read_plain(lambda database: _events(database, job_id, after))

    async def latest_details(self, job_ids: Sequence[str]) -> dict[str, str]:
        """The detail of each job's latest event."""
        is_latest = (EventRow.job_id == JobRow.job_id) & (EventRow.sequence == JobRow.last_event)
        query = select(JobRow.job_id, EventRow.detail).join(EventRow, is_latest).where(JobRow.job_id.in_(job_ids))
        return await self.database.read(lambda session: {row.job_id: row.detail for row in session.execute(query)})

    async def with_events(self, job_id: str, after: int) -> tuple[StoredJob, list[StoredJobEvent]]:
        """The answers of :meth:`get` and :meth:`events` at one moment."""
        return await self.database.read_plain(
            lambda database: (load_job(database, job_id), _events(database, job_id, after))
        )

    def is_watched(self, job_id: str) -> bool:
        """Whether a caller of this coordinator waits for the job's next change, or for its end."""
        return job_id in self._changes or job_id in self._ends

    def end_of(self, job_id: str) -> asyncio.Event:
        """As :meth:`changes`, but only for the job's end."""
        return self._ends.setdefault(job_id, asyncio.Event())

    def changes(self, job_id: str) -> asyncio.Event:
        """An event that is set at the job's next change.

        Get the event first, then read the job, then wait. Otherwise a change in between is missed."""
        return self._changes.setdefault(job_id, asyncio.Event())

    def count_by_state(self, session: Session) -> dict[str, int]:
        rows = session.execute(select(JobRow.state, func.count()).group_by(JobRow.state))
        return {state: count for state, count in rows}  # noqa: C416 - rows are not tuples to the type checker

    # -- the owner ----------------------------------------------------------------------------------------------------

    async def submit(self, new: NewJob, may: Callable[[Session], None]) -> StoredJob:
        """Store a job. If the job exists, it is returned unchanged.

        ``may`` is called in the transaction, and raises for a job that is not allowed. Raises
        :class:`UnavailableError` (``QUOTA``), and :class:`StateError` (``EXISTS``) if its idempotency key is used."""
        now, micros = divmod(int(self._clock() * 1_000_000), 1_000_000)

        def work(session: Session) -> StoredJob:
            known = copies(within(session), JobRow, "job_id = ?", new.job_id)
            if known:
                return job_of(known[0])
            may(session)
            idempotency.require_free(session, new.owner, new.idempotency_tag)
            uncommitted.require_room(session, new.owner, self._max_open, now)
            add_row(
                within(session),
                JobRow,
                job_id=new.job_id,
                owner=new.owner,
                key_id=new.key_id,
                epoch=new.epoch,
                state=str(JobState.SUBMITTED),
                manifest=new.manifest,
                attempts=0,
                created_at=now,
                created_micros=micros,
                updated_at=now,
                not_after=new.not_after,
                last_event=1,
                niceness=-new.priority,
                sealed_name=new.sealed_name or None,
                idempotency_tag=new.idempotency_tag or None,
                idempotency_mac=new.idempotency_mac or None,
            )
            add_row(within(session), EventRow, job_id=new.job_id, sequence=1, time=now, state="submitted", detail="")
            enter(session, new.leaf, new.job_id)
            return load_job(within(session), new.job_id)

        return await self._changed(new.job_id, work)

    async def opened(self, job_id: str) -> StoredJob:
        """Record that a quorum has answered the owner. Later releases to the owner, to read the result, change
        nothing."""

        def work(session: Session) -> StoredJob:
            row = row_updates.row_of(session, job_id)
            if row.state == JobState.SUBMITTED:
                row_updates.move(session, row, JobState.OPENED, self._now())
            return job_of(row)

        return await self._changed(job_id, work)

    async def refuse(self, job_id: str, error: KeyquorumError) -> StoredJob:
        """End a job whose key the custodians' policies deny to its owner. A job that was opened stays as it is."""

        def work(session: Session) -> StoredJob:
            row = row_updates.row_of(session, job_id)
            if row.state == JobState.SUBMITTED:
                row_updates.move(session, row, JobState.FAILED, self._now(), "refused by policy", error)
            return job_of(row)

        return await self._changed(job_id, work)

    async def commit(self, job_id: str, opening: bytes, also: Also = lambda session: None) -> StoredJob:
        """Store the checked opening, which makes the job ready. Idempotent; a different opening is refused
        (``EXISTS``)."""
        now = self._now()
        return await self._changed(job_id, lambda session: _commit(session, job_id, opening, also, now)[0])

    async def commit_for(
        self, worker: str, job_id: str, opening: bytes, also: Also
    ) -> tuple[StoredJob, dict[str, StoredJob]]:
        """:meth:`commit`, and in the same transaction :meth:`hand_over` to this worker. Returns the answers of both.

        Only a worker that :meth:`is_clear` gets it. If it does not get the job, the caller must offer it to others."""
        now = self._now()

        def work(session: Session) -> tuple[StoredJob, dict[str, StoredJob]]:
            job, is_new = _commit(session, job_id, opening, also, now)
            if not (is_new and _is_clear(within(session), worker)):
                return job, {}
            return job, {worker: row_updates.claim(session, row_updates.row_of(session, job_id), worker, now)}

        job, handed = await self.database.write(work)
        self.notify(job_id)
        if handed:
            self.touch(job_id, worker)
        return job, handed

    async def cancel(self, job_id: str, why: str) -> StoredJob:
        """Cancel the job. Raises :class:`StateError` (``STATE``) if it ended in another way."""

        def work(session: Session) -> StoredJob:
            row = row_updates.row_of(session, job_id)
            row_updates.cancel(session, row, self._now(), why)
            return job_of(row)

        return await self._changed(job_id, work)

    # -- the worker ---------------------------------------------------------------------------------------------------

    async def is_clear(self, worker: str) -> bool:
        """Whether the worker has no job, rank, offer or quarantine. Then there is nothing to :meth:`resume`."""
        return await self.database.read_single(lambda database: _is_clear(database, worker))

    async def resume(self, worker: str, running: Collection[str] = ()) -> StoredJob | None:
        """A job that the worker holds but is not ``running``, or None. A worker that asks for it was restarted.

        If it had begun the job, this counts as a new attempt. Raises :class:`RefusedError` (``QUARANTINED``)."""
        values = {"worker": worker, "running": list(running)}

        def look(session: Session) -> bool:
            row_updates.check_quarantine(session, worker)
            return session.scalar(_ANY_LEFT, values) is not None

        now = self._now()

        def work(session: Session) -> StoredJob | None:
            for row in session.scalars(select(JobRow).where(_LEFT).order_by(JobRow.job_id), values):
                if row_updates.claim_again(session, row, now):
                    return job_of(row)
            return None

        if not await self.database.read(look):
            return None
        job = await self.database.write(work)
        self._on_leaf()  # a job that the worker held before may have failed
        self._claimed([job] if job is not None else [])
        return job

    async def hand_over(self, chosen: Mapping[str, str]) -> dict[str, StoredJob | KeyquorumError]:
        """Give each worker the ready job that was chosen for it: worker → job id.

        Returns the jobs by worker, and the error for a worker that is in quarantine. A worker is missing if another one
        has its job by now."""
        now = self._now()

        def work(session: Session) -> dict[str, StoredJob | KeyquorumError]:
            out: dict[str, StoredJob | KeyquorumError] = {}
            for worker, job_id in chosen.items():
                try:
                    row_updates.check_quarantine(session, worker)
                except RefusedError as error:
                    out[worker] = error
                    continue
                if not ranks.withdraw(session, worker):
                    continue
                row = session.scalars(_IF_READY, {"job": job_id, "now": now}).first()
                if row is not None:
                    out[worker] = row_updates.claim(session, row, worker, now)
            return out

        handed = await self.database.write(work)
        self._claimed(job for job in handed.values() if isinstance(job, StoredJob))
        return handed

    async def claim(self, worker: str, job_id: str) -> StoredJob | None:
        """Give the worker this job. None if it is not ready yet.

        Raises :class:`StateError` if it is missing, has ended, or is held by another worker, and :class:`RefusedError`
        (``QUARANTINED``, ``EXPIRED``)."""
        now = self._now()

        def work(session: Session) -> StoredJob | None:
            row_updates.check_quarantine(session, worker)
            row = row_updates.row_of(session, job_id)
            if row.worker == worker and row.state in HELD:
                return job_of(row) if row_updates.claim_again(session, row, now) else None
            if row.state in FINAL or row.state in HELD:
                raise illegal(job_id, JobState(row.state), [JobState.READY], "be claimed")
            if row.state != JobState.READY:
                return None
            if row.not_after <= now:
                raise row_updates.expired(row, now)
            return row_updates.claim(session, row, worker, now)

        job = await self.database.write(work)
        self._on_leaf()
        self._claimed([job] if job is not None else [])
        return job

    def _claimed(self, jobs: Iterable[StoredJob]) -> None:
        for job in jobs:
            self.touch(job.job_id, job.worker)
            self.notify(job.job_id)

    async def give_back(
        self,
        job_id: str,
        worker: str,
        detail: str,
        *,
        error: KeyquorumError | None = None,
        counts: bool = False,
        seat: str = "",
    ) -> StoredJob:
        """Take the job from a worker that does not finish it, so that another one gets it.

        With ``counts``, this is an attempt if the job's program had started. ``error`` says why the worker could not
        run it. If another worker has the job by now, or a rank's ``seat`` is outdated, nothing changes."""
        now = self._now()

        def work(session: Session) -> StoredJob:
            row = row_updates.row_of(session, job_id)
            if not ranks.holds(session, row, worker) or ranks.outdated(session, job_id, seat):
                return job_of(row)
            if counts and row.state in (JobState.RUNNING, JobState.UPLOADING):
                row_updates.credit_progress(
                    session, row, now
                )  # a cut link and the end of a lease are reported as errors
            to = row_updates.vacate(row, now, counts=counts)
            row_updates.move(
                session, row, to, now, detail, row_updates.expired(row, now) if to is JobState.EXPIRED else error
            )
            return job_of(row)

        return await self._changed(job_id, work)

    async def held(self, job_id: str, worker: str) -> StoredJob:
        """The job, if this worker holds it. Counts as a sign of life. Raises :class:`RefusedError` (``ROLE``)."""

        def work(session: Session) -> StoredJob:
            self.check_output_write(session, job_id, worker)
            return replace(job_of(row_updates.row_of(session, job_id)), worker=worker)

        job = await self.get(job_id)
        if job.worker != worker or job.state not in HELD:  # it may have a rank
            job = await self.database.read(work)
        self.touch(job_id, worker)
        return job

    def touch(self, job_id: str, worker: str) -> None:
        """Note a sign of life from this worker about the job. It counts only if the worker holds the job."""
        self._deadlines.touch(job_id, worker)

    async def gpu_time(self, owner: str | None, since: int, until: int) -> pb.GpuTimeResponse:
        """As :func:`gpu_time.report`."""
        return await self.database.read(partial(gpu_time.report, owner, since, until, self._now()))

    # -- artifacts ----------------------------------------------------------------------------------------------------

    def check_bundle_write(self, session: Session, job_id: str) -> None:
        """Check that the bundle may still change. Call this inside a transaction. Raises :class:`StateError`
        (``STATE``)."""
        state = JobState(row_updates.row_of(session, job_id).state)
        if state not in (JobState.SUBMITTED, JobState.OPENED):
            raise illegal(job_id, state, (JobState.SUBMITTED, JobState.OPENED), "take another bundle")

    def check_output_write(self, session: Session, job_id: str, worker: str) -> None:
        """Check that this worker holds the job and may write its output. Call this inside a transaction.

        Raises :class:`RefusedError` (``ROLE``)."""
        row = row_updates.row_of(session, job_id)
        if not ranks.holds(session, row, worker):
            raise row_updates.not_held(job_id, JobState(row.state), row.worker or "", worker)

    # -- reports ------------------------------------------------------------------------------------------------------

    async def report(
        self,
        job_id: str,
        worker: str,
        state: str,
        detail: str,
        keeps_output: bool = False,
        passed: Sequence[str] = (),
        seat: str = "",
    ) -> StoredJob | None:
        """Store a worker's report, after the states that it has ``passed``.

        Returns the job, or None if the worker must give it up. A report of a state that the job has already left only
        counts as a sign of life. The report is stored also if its worker hangs up: under load, each one would."""
        report = reports.WorkerReport(job_id, worker, [*_steps(passed), _step(state, detail)], keeps_output, seat)
        self.touch(job_id, worker)  # also if the database does not answer

        async def store() -> StoredJob | None:
            stored = await self._reports.write(report)
            if report not in stored:
                raise row_updates.not_found(job_id)
            job, changed = stored[report]
            if changed:
                self.notify(job_id)
            if job is not None:
                self._heartbeats.stored(job, (state, detail, keeps_output, seat))
            return job

        return await to_the_end(store())

    def _store_reports(
        self, group: Sequence[reports.WorkerReport], session: Session
    ) -> dict[reports.WorkerReport, tuple[StoredJob | None, bool]]:
        return reports.store_all(group, session, self._now())

    def report_pause(self) -> int:
        """See :meth:`Deadlines.report_pause`."""
        return self._deadlines.report_pause()

    async def repeats(
        self, job_id: str, worker: str, state: str, detail: str, keeps_output: bool = False, seat: str = ""
    ) -> bool:
        """The cheap way to store a report that says nothing new: see :meth:`Heartbeats.repeats`."""
        self.touch(job_id, worker)  # also if the database does not answer
        return await self._heartbeats.repeats(job_id, worker, (state, detail, keeps_output, seat))

    async def finish(
        self,
        job_id: str,
        worker: str,
        state: JobState,
        statement: bytes,
        error: KeyquorumError | None,
        signer: str = "",
        detail: str = "",
        passed: Sequence[str] = (),
        also: Also = lambda session: None,
        seat: str = "",
    ) -> StoredJob:
        """End the job with the worker's checked statement, or with the worker's error. Idempotent.

        ``signer`` is the fingerprint of the key that signed the statement. ``passed`` is as for :meth:`report`."""
        now, steps = self._now(), _steps(passed)

        def work(session: Session) -> StoredJob:
            row = row_updates.row_of(session, job_id)
            if row.worker == worker and row.state == state and (row.statement or b"") == statement:
                return job_of(row)
            self.check_output_write(session, job_id, worker)
            # The next attempt can begin during this call, with a rank of the same name.
            if seat:
                ranks.taken(session, job_id, worker, seat)
            if row.cancelling is not None and state is JobState.COMPLETED:  # the owner was told otherwise
                raise StateError(Reason.STATE, f"job {job_id} was cancelled", details={"sign_as": "cancelled"})
            also(session)
            if not ranks.names(session, job_id):  # the pieces of ranks are mixed, and readers need them without gaps
                drop_pieces(session, job_id, signer)
            row.statement = statement or None
            row_updates.pass_through(session, row, steps, now)
            row_updates.move(session, row, state, now, detail, error)
            return job_of(row)

        return await self._changed(job_id, work)

    # -- time ---------------------------------------------------------------------------------------------------------

    async def sweep(self) -> list[StoredJob]:
        """Take jobs from silent workers, and expire jobs whose time window is over. Returns the changed jobs."""
        changed = await self._deadlines.sweep()
        if changed:
            self.heard(changed)
        return changed

    @staticmethod
    def end_all(session: Session, why_of: Callable[[str, bytes], KeyquorumError | None], now: int) -> list[StoredJob]:
        """Cancel the unfinished jobs for which ``why_of(job_id, manifest)`` returns an error. Call this inside a
        transaction."""
        out = []
        for row in session.scalars(select(JobRow).where(JobRow.state.in_(UNFINISHED))):
            why = why_of(row.job_id, row.manifest)
            if why is not None:
                row_updates.move(session, row, JobState.CANCELLED, now, why.message, why)
                out.append(job_of(row))
        return out

    def heard(self, changed: Iterable[StoredJob]) -> None:
        """Wake callers that wait for these jobs, after another module's transaction changed them."""
        for job in changed:
            self.notify(job.job_id)
            if job.state is JobState.READY:
                self._ready()
            if job.state in FINAL:
                self._tell_end(job.job_id)
        self._on_leaf()

    # -- inside -------------------------------------------------------------------------------------------------------

    def _now(self) -> int:
        return int(self._clock())

    async def _changed(self, job_id: str, work: Callable[[Session], StoredJob]) -> StoredJob:
        job = await self.database.write(work)
        self.notify(job_id)
        if job.state is JobState.READY:
            self._ready()
        if job.state in FINAL and self._tell_end(job_id):
            asyncio.get_running_loop().call_later(_OWNER_FIRST_SECONDS, self._on_leaf)
        elif job.state in FINAL:
            self._on_leaf()
        return job

    def _tell_end(self, job_id: str) -> bool:
        """Returns whether a caller waits for this end."""
        waiting = self._ends.pop(job_id, None)
        if waiting is not None:
            waiting.set()
        return waiting is not None

    def notify(self, job_id: str) -> None:
        """Wake the callers that wait for a change of this job."""
        waiting = self._changes.pop(job_id, None)
        if waiting is not None:
            waiting.set()


def _is_clear(database: SqlTransaction, worker: str) -> bool:
    held = [str(state) for state in HELD]
    return not database.execute(_ANYTHING, (worker, *held, worker, *held, worker, worker)).fetchall()


def _commit(session: Session, job_id: str, opening: bytes, also: Also, now: int) -> tuple[StoredJob, bool]:
    """The job, and whether it has got its opening only now."""
    row = row_updates.row_of(session, job_id)
    state = JobState(row.state)
    if row.opening is not None:
        if row.opening == opening:
            return job_of(row), False
        raise StateError(Reason.EXISTS, f"job {job_id} already has a key commitment", actual=f"state {state}")
    if row.not_after <= now and is_legal(state, JobState.EXPIRED):
        raise row_updates.expired(row, now)
    also(session)
    if state is JobState.SUBMITTED:  # the release is not recorded yet; the owner has the key
        row_updates.move(session, row, JobState.OPENED, now)
    row.opening = opening
    row.ready_at = now
    row_updates.move(session, row, JobState.READY, now)
    return job_of(row), True


def load_job(database: SqlTransaction, job_id: str) -> StoredJob:
    """Raises :class:`StateError` (``NOT_FOUND``)."""
    rows = copies(database, JobRow, "job_id = ?", job_id)
    loss = "SELECT 1 FROM losses WHERE kind = ? AND id = ?"
    if not rows and database.execute(loss, (durable_objects.JOB.name, job_id)).fetchall():
        raise row_updates.lost(job_id)
    if not rows or rows[0].deleted:
        raise row_updates.not_found(job_id)
    return job_of(rows[0])


def _events(database: SqlTransaction, job_id: str, after: int) -> list[StoredJobEvent]:
    condition = "job_id = ? AND sequence > ? ORDER BY sequence LIMIT ?"
    return [event_of(row) for row in copies(database, EventRow, condition, job_id, after, MAX_EVENTS_PER_READ)]


def _step(state: str, detail: str = "") -> tuple[JobState, str]:
    """The job's state and the event's detail for a worker's report. Raises :class:`StateError` (``STATE``)."""
    reported = _REPORTED.get(state)
    if reported is None:
        raise StateError(
            Reason.STATE, "workers can't report this state", expected=", ".join(_REPORTED), actual=state[:32]
        )
    return reported, detail if reported == state else f"{state}: {detail}" if detail else state


def _steps(passed: Sequence[str]) -> list[tuple[JobState, str]]:
    if len(passed) > len(_REPORTED):
        raise StateError(Reason.STATE, "too many states", expected=f"at most {len(_REPORTED)}", actual=len(passed))
    return [_step(each) for each in passed]


def all_of(*works: Also | None) -> Also:
    """Does these in one transaction."""

    def work(session: Session) -> None:
        for each in filter(None, works):
            each(session)

    return work
