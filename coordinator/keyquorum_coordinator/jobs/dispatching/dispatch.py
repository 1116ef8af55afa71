"""Gives each ready job to one waiting worker that can run it.

Waiting workers cost no transactions: one task matches all of them with the ready jobs, whenever a job gets ready or a
worker arrives. It hands the jobs over in one transaction and wakes only the chosen workers. If a worker left in the
meantime, the job goes to the next one. If that round leaves workers free, the next job goes to one of them in the
transaction that makes it ready.

Of the workers that can run a job, it chooses the one that has cached most of its inputs, then the one with the fewest
GPUs to spare. If the job fits only when running jobs have ended, one such worker is kept for it. Otherwise small jobs
could keep a large one waiting permanently. For the same reason, free workers are kept for a job on several machines if
enough of this coordinator's workers can run it.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any

from keyquorum_coordinator.jobs.admission import facts_of
from keyquorum_coordinator.jobs.dispatching.causes import Cause, cause_of, naming_clock
from keyquorum_coordinator.jobs.dispatching.gathering import LOOK_SECONDS, Gathering
from keyquorum_coordinator.jobs.dispatching.matching import (
    JobRequirements,
    Lack,
    Wait,
    WorkerCapacity,
    WorkerMachine,
    why_not,
)
from keyquorum_coordinator.jobs.dispatching.queue import Queue, Queued
from keyquorum_coordinator.jobs.dispatching.workers import Pause, WorkerRecord, WorkerRegistry
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.jobs.stored.store import Also, JobStore
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.quorum import Quorum
from keyquorum_core.times import moment
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, keep_running

_MAX_REASONS = 5
_MANY = 100
_AT_ONCE = 32
"""The most jobs that one transaction hands over. Their workers must soon report, and that needs a transaction too."""
_PAUSE_EACH = 30e-6  # seconds between two rounds, for each waiting worker
_LOOK_SECONDS = 5.0  # another coordinator on the same database can't wake this one

_log = logger()


class Dispatcher:
    """Matches workers with jobs. ``stopping`` is set when the coordinator shuts down."""

    def __init__(
        self, jobs: JobStore, quorum: Quorum, stopping: asyncio.Event, *, clock: Callable[[], float] = time.time
    ) -> None:
        self.workers = WorkerRegistry(clock)
        self.gathering = Gathering(jobs, clock)
        self._jobs = jobs
        self._queue = Queue(jobs.database)
        self._quorum = quorum
        self._stopping = stopping
        self._clock = clock
        self._waiting: dict[str, list[asyncio.Future[StoredJob]]] = {}  # by worker, the longest waiting first
        self._held_up: dict[str, Pause] = {}  # jobs for which the cluster released no key
        self._spare: dict[str, WorkerRecord] = {}  # workers for which the last round had no job
        self._matching = asyncio.Lock()
        self._woken = asyncio.Event()
        self._matched = asyncio.Event()  # set after the next complete round of matching
        self._task: asyncio.Task[None] | None = None
        self._returning: set[asyncio.Task[None]] = set()
        jobs.on_ready(self._woken.set)

    async def claim(
        self, worker: str, machine: WorkerMachine | None, seconds: float, room: WorkerCapacity | None = None
    ) -> StoredJob | None:
        """A job for this worker: the one that it holds, or the next one that it can run. None if there is none in
        time.

        Raises :class:`RefusedError` (``QUARANTINED``), and :class:`UnavailableError` if the coordinator stops."""
        running = room.running if room else ()
        job = None
        if running or not await self._jobs.is_clear(worker):
            job = await self.gathering.resume(worker, running) or await self._jobs.resume(worker, running)
        self.workers.arrive(worker, machine, room)
        if job is not None:
            self.workers.begin(worker, job.job_id)
            return job
        future: asyncio.Future[StoredJob] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(worker, []).append(future)
        matched = asyncio.create_task(self._matched.wait())
        self._woken.set()
        if self._task is None or self._task.done():
            duty = Duty("dispatching jobs", essential=True)
            self._task = asyncio.create_task(keep_running(duty, self._match_until_none_waits))
        try:
            first: list[asyncio.Future[Any]] = [future, matched]
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait([future], timeout=seconds)
            return future.result() if future.done() else None
        except asyncio.CancelledError:
            if future.done() and future.exception() is None:
                self._take_back(future.result())
            raise
        finally:
            matched.cancel()
            self._leave(worker, future)

    async def commit(self, job: StoredJob, opening: bytes, also: Also, bundle: bytes) -> StoredJob:
        """As :meth:`JobStore.commit`. If no other job is before it, a waiting worker gets the job at once, with its
        small ``bundle``. Do not cancel this."""
        queued = Queued(-job.priority, 0, job.job_id, job.owner, JobRequirements.of(facts_of(job).manifest))
        if not self._matching.locked():
            async with self._matching:
                if (worker := self._spare_for(queued)) is not None:
                    handed: Mapping[str, StoredJob] = {}
                    try:
                        ready, handed = await self._jobs.commit_for(worker, job.job_id, opening, also)
                    finally:
                        if not handed:
                            self._woken.set()
                    if handed:
                        del self._spare[worker]
                        self._queue.served(queued)
                        self._deliver({worker: replace(handed[worker], bundle=bundle)})
                    return ready
        return await self._jobs.commit(job.job_id, opening, also)

    def _spare_for(self, job: Queued) -> str | None:
        """A worker that can begin this job now, and for which the queue has nothing."""
        if job.needs.nodes > 1 or job.needs.start or self._woken.is_set():
            return None
        now = self._clock()
        free = (each for name, each in self._spare.items() if name in self._waiting and _is_free(each, now))
        worker = self._choose(job, free, now)
        return worker.name if worker is not None and (worker.room is None or worker.room.fits(job.needs)) else None

    def _leave(self, worker: str, future: asyncio.Future[StoredJob]) -> None:
        calls = self._waiting.get(worker, [])
        if future in calls:
            calls.remove(future)
        if not calls:
            self._waiting.pop(worker, None)
            if self.gathering.active:
                self._in_background(self._withdraw(worker))

    async def _withdraw(self, worker: str) -> None:
        with suppress(KeyquorumError):  # an offer soon ends by itself
            await self.gathering.leave(worker)

    # -- matching -----------------------------------------------------------------------------------------------------

    async def _match_until_none_waits(self) -> None:
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            while self._waiting and not stopping.done():
                self._woken.clear()
                matched, self._matched = self._matched, asyncio.Event()
                try:
                    async with self._matching:
                        await self._match()
                except KeyquorumError as error:  # workers keep waiting: the next round tries again
                    _log.error("dispatch.failed", reason=str(error.reason), message=error.message)
                finally:
                    matched.set()
                if len(self._waiting) > _MANY:  # otherwise each arrival would start a round that looks at all of them
                    await asyncio.wait([stopping], timeout=len(self._waiting) * _PAUSE_EACH)
                woken = asyncio.create_task(self._woken.wait())
                pause = LOOK_SECONDS if self.gathering.active else _LOOK_SECONDS
                await asyncio.wait([woken, stopping], timeout=pause, return_when=asyncio.FIRST_COMPLETED)
                woken.cancel()
        finally:
            stopping.cancel()
        for calls in self._waiting.values():
            for future in calls:
                if not future.done():
                    future.set_exception(_stopping())

    async def _match(self) -> None:
        """One round: go through the ready jobs in their order, until no worker is free."""
        now = self._clock()
        self._held_up = {job: pause for job, pause in self._held_up.items() if now < pause.until + pause.seconds}
        self._spare = {}
        free = {each.name: each for each in map(self.workers.hear, self._waiting) if _is_free(each, now)}
        if not free:
            return
        chosen: dict[str, str] = {}
        offers: dict[str, list[Queued]] = {}
        gathered: dict[str, Queued] = {}
        machines = {each.machine for each in free.values()}  # most workers have the same machine
        async with aclosing(self._queue.in_turn(int(now))) as jobs:
            async for job in jobs:
                if now < job.needs.start or all(why_not(job.needs, machine) for machine in machines):
                    continue
                if job.needs.nodes > 1:
                    gathered[job.job_id] = job
                    self._offer(job, free, offers, now)
                    if not free:
                        break
                    continue
                worker = self._choose(job, free.values(), now)
                if worker is None:
                    continue
                if worker.room is None or worker.room.fits(job.needs):
                    chosen[worker.name] = job.job_id
                    self._queue.served(job)
                del free[worker.name]
                if not free or len(chosen) == _AT_ONCE:
                    break
        if chosen:
            handed = await self._jobs.hand_over(chosen)
            self._deliver(handed)
            if len(handed) < len(chosen) or len(chosen) == _AT_ONCE:  # a job was taken meanwhile, or more are ready
                self._woken.set()
        offers = {worker: jobs for worker, jobs in offers.items() if worker not in chosen and worker in self._waiting}
        seated = await self.gathering.offer(offers, {job_id: job.needs.nodes for job_id, job in gathered.items()})
        # A worker that does not wait any more gets its rank with its next call.
        self._deliver({name: job for name, job in seated.items() if self._asks_for(name, job.job_id)})
        for job_id in gathered.keys() & {job.job_id for job in seated.values()}:
            self._queue.served(gathered[job_id])
        if not gathered:
            self._spare = free

    def _asks_for(self, worker: str, job_id: str) -> bool:
        waits = not all(future.done() for future in self._waiting.get(worker, []))
        return waits and self.workers.hear(worker).asks_for(job_id)

    def _offer(self, job: Queued, free: dict[str, WorkerRecord], offers: dict[str, list[Queued]], now: float) -> None:
        """Offer the free workers to a job on several machines. Those that are kept for it leave ``free``."""
        held_up = self._held_up.get(job.job_id)
        if held_up is not None and now < held_up.until:
            return
        able = [each for each in self.workers.live() if not each.why_not(job.job_id, job.needs, now)]
        waiting = [each for each in able if each.name in free and each.asks_for(job.job_id)]

        def cost(record: WorkerRecord) -> tuple[bool, int, str]:
            return record.room is not None and not record.room.fits(job.needs), record.machine.gpus or 0, record.name

        for each in sorted(waiting, key=cost)[: job.needs.nodes]:
            if not cost(each)[0]:
                offers.setdefault(each.name, []).append(job)
            if len(able) >= job.needs.nodes:
                del free[each.name]

    def _choose(self, job: Queued, free: Iterable[WorkerRecord], now: float) -> WorkerRecord | None:
        held_up = self._held_up.get(job.job_id)
        if held_up is not None and now < held_up.until:
            return None

        def cost(record: WorkerRecord) -> tuple[bool, int, int]:
            room, machine = record.room, record.machine
            if room is not None and not room.fits(job.needs):
                return True, 0, -room.gpus
            return False, -len(job.needs.inputs & machine.cached), room.gpus if room else machine.gpus or 0

        return min((each for each in free if not each.why_not(job.job_id, job.needs, now)), key=cost, default=None)

    def _deliver(self, handed: Mapping[str, StoredJob | KeyquorumError]) -> None:
        for worker, job in handed.items():
            calls = [future for future in self._waiting.get(worker, []) if not future.done()]
            if isinstance(job, KeyquorumError):
                for future in calls:
                    future.set_exception(job)
            elif calls:
                self.workers.begin(worker, job.job_id)
                calls[-1].set_result(job)  # the latest call: an earlier one may be of a broken connection
            else:
                self._take_back(job)

    def _take_back(self, job: StoredJob) -> None:
        """Give a job that its worker did not take to the next one."""
        self._in_background(self._return_untaken(job))

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._returning.add(task)
        task.add_done_callback(self._returning.discard)

    async def _return_untaken(self, job: StoredJob) -> None:
        self.workers.end(job.worker, job.job_id)
        try:
            await self._jobs.give_back(
                job.job_id, job.worker, f"worker {job.worker} left before it got the job", seat=job.seat
            )
        except KeyquorumError as error:  # not serious: a silent worker loses its job anyway
            _log.warning("dispatch.not_returned", job=job.job_id, reason=str(error.reason))

    # -- jobs that come back ------------------------------------------------------------------------------------------

    async def turned_down(
        self, job: StoredJob, error: KeyquorumError, reachable: Collection[str], rules: Sequence[Quorum]
    ) -> StoredJob:
        """Handle a worker's report that it could not run its job. The job fails if it was the reason. Otherwise it
        becomes ready again, for other workers.

        ``reachable`` has the custodians that the coordinator reaches. ``rules`` are those of the job's epoch and,
        after it, of its data sets."""
        now = self._clock()
        manifest = facts_of(job).manifest
        record = self.workers.hear(job.worker)
        answered = [name for name, refusal in record.jobs.get(job.job_id, {}).items() if refusal is None]
        # Otherwise each worker would be blamed and paused for data whose custodians are away.
        rule = next((each for each in rules if not each.is_qualified(answered)), rules[0])
        cause, shown = cause_of(
            naming_clock(error, int(now)),
            record.refusals(job.job_id, rule),
            rule,
            valid=manifest.not_before <= now < manifest.not_after,
            reachable=self._quorum.is_qualified(reachable) and rule.is_qualified(set(reachable) & set(rules[0].ids)),
            asked=self._quorum.ids,
        )
        self.workers.end(job.worker, job.job_id)
        if cause is Cause.JOB:
            return await self._jobs.finish(job.job_id, job.worker, JobState.FAILED, b"", error, seat=job.seat)
        if cause is Cause.WORKER:
            self.workers.blame(job.worker, shown)
        elif cause in (Cause.MISMATCH, Cause.DISPUTED):
            self.workers.part(job.worker, job.job_id, shown, is_certain=cause is Cause.MISMATCH)
        else:
            self._held_up[job.job_id] = Pause.after(shown, self._held_up.get(job.job_id), now)
        record.returned = job.job_id
        _log.warning(
            "job.returned", job=job.job_id, worker=job.worker, cause=str(cause), reason=str(shown.reason),
            message=shown.message,
        )  # fmt: skip
        return await self._jobs.give_back(
            job.job_id, job.worker, f"worker {job.worker} could not run it", error=shown, counts=True, seat=job.seat
        )

    def wake(self) -> None:
        """Look for ready jobs now."""
        self._woken.set()

    def approved(self) -> None:
        """Someone has approved a release: offer the jobs that lacked approvals again."""
        self._held_up = {job: each for job, each in self._held_up.items() if each.error.reason is not Reason.APPROVAL}
        self._woken.set()

    async def stopped(self, worker: str, job_id: str, detail: str, seat: str) -> None:
        """Give the unfinished job of a worker that is being stopped to another one."""
        self.workers.leave(worker)
        await self._jobs.give_back(
            job_id, worker, f"worker {worker} was stopped{': ' if detail else ''}{detail}", seat=seat
        )

    # -- for people ---------------------------------------------------------------------------------------------------

    def waits_for(self, jobs: Iterable[StoredJob]) -> dict[str, str]:
        """For each of these jobs that is ready: the reason why it waits."""
        ready = [job for job in jobs if job.state is JobState.READY]
        outlook = _WaitReasons(self.workers.live() if ready else (), self._held_up, self._clock())
        return {job.job_id: outlook.of(job.job_id, JobRequirements.of(facts_of(job).manifest)).text for job in ready}

    async def backlog(self) -> dict[Wait, list[float]]:
        """For how many seconds each ready job has waited, by what it waits for. A later start is no delay."""
        ready, now = await self._queue.everything(), self._clock()
        outlook = _WaitReasons(self.workers.live(), self._held_up, now)
        out: dict[Wait, list[float]] = {kind: [] for kind in Wait}
        for count, job in enumerate(ready):
            out[outlook.of(job.job_id, job.needs).kind].append(max(0, now - max(job.ready_at, job.needs.start)))
            if count % 256 == 0:
                await asyncio.sleep(0)  # releases go on meanwhile
        return out

    async def without_worker(self, owner: str | None = None) -> int:
        """How many ready jobs, of this owner or of all, no connected worker can run."""
        ready = [job for job in await self._queue.everything() if owner in (None, job.owner)]
        outlook, count = _WaitReasons(self.workers.live() if ready else (), self._held_up, self._clock()), 0
        for number, job in enumerate(ready, 1):
            count += outlook.of(job.job_id, job.needs).kind not in (Wait.FREE_WORKER, Wait.CUSTODIANS, Wait.START_TIME)
            if number % 256 == 0:
                await asyncio.sleep(0)
        return count


def _is_free(worker: WorkerRecord, now: float) -> bool:
    return worker.asking and not (worker.draining or worker.paused(now))


def _stopping() -> UnavailableError:
    return UnavailableError(
        Reason.UNAVAILABLE,
        "the coordinator is stopping",
        next_step="Ask again when it has restarted. Stored data is kept",
    )


class _WaitReasons:
    """Explains what ready jobs wait for, to their owners and in metrics, from the workers' state at one moment.

    ``held_up`` has the jobs for which the custodians released no key.
    """

    def __init__(self, workers: Iterable[WorkerRecord], held_up: Mapping[str, Pause], now: float) -> None:
        self._workers = sorted(workers, key=lambda record: record.name)
        self._held_up = held_up
        self._now = now
        self._refused = {job for record in self._workers for job in record.unsuited}
        self._known: dict[tuple[str, JobRequirements], Lack] = {}

    def of(self, job_id: str, needs: JobRequirements) -> Lack:
        """The reason why this ready job waits."""
        if self._now < needs.start:
            return Lack(Wait.START_TIME, f"its start at {moment(needs.start)}")
        held_up = self._held_up.get(job_id)
        if held_up is not None and self._now < held_up.until:
            return Lack(Wait.CUSTODIANS, f"the custodians: {held_up}")
        case = job_id if job_id in self._refused else "", needs  # most jobs have the same answer as many others
        if case not in self._known:
            self._known[case] = self._explain(*case)
        return self._known[case]

    def _explain(self, job_id: str, needs: JobRequirements) -> Lack:
        if not self._workers:
            return Lack(Wait.ANY_WORKER, "a worker: none is connected to this coordinator")
        lacks = [record.why_not(job_id, needs, self._now) for record in self._workers]
        if needs.nodes > 1 and None in lacks:
            able = lacks.count(None)
            kind = Wait.FREE_WORKER if able >= needs.nodes else Wait.ANY_WORKER
            return Lack(kind, f"{needs.nodes} free workers at the same time: {able} of {len(lacks)} can run it")
        if None in lacks:
            return Lack(Wait.FREE_WORKER, f"a free worker: {lacks.count(None)} of {len(lacks)} can run it")
        reasons = Counter(lack for lack in lacks if lack).most_common(_MAX_REASONS)
        named = [
            f"{self._workers[lacks.index(lack)].name}{f' and {count - 1} more' if count > 1 else ''}: {lack.text}"
            for lack, count in reasons
        ]
        return Lack(reasons[0][0].kind, f"a worker that can run it. None can: {'; '.join(named)}")
