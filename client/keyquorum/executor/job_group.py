"""The jobs of one executor: submits them, replaces those that end, and limits the queue of calls.

Nothing here refers to the executor, so an executor that its caller drops is collected, and frees its workers.
"""

from __future__ import annotations

import asyncio
import atexit
import copy
import logging
import os
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from keyquorum.aio import AsyncClient
from keyquorum.cluster.arguments import Duration, seconds, words, wrong
from keyquorum.cluster.session import Session
from keyquorum.executor.frames import JobProcessState
from keyquorum.executor.function_job import FunctionJob, Packages, program_files
from keyquorum.executor.pool import CallPool, PendingCall
from keyquorum.executor.program import PYTHON
from keyquorum.executor.results.printed import shows_output
from keyquorum.executor.samples import DrawnSamples
from keyquorum.executor.snapshots import PickledCall
from keyquorum.executor.warm_job import WarmJob
from keyquorum.jobs.channel import ChannelDialer
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.job.manifest import MAX_LIFETIME, Resources
from keyquorum_core.job.shared_fields import CHANNEL
from keyquorum_runtime.listeners.tunnel import until_first

_LOG = logging.getLogger("keyquorum")
_MAX_JOBS: Final = 64
_MAX_CALLS: Final = 10_000
_MAX_QUEUED_BYTES: Final = 256 << 20
_WALL_SECONDS: Final = 12 * 3600
_QUIT_SECONDS: Final = 5.0
_AFTER_FAILURE_SECONDS: Final = 30.0


class _CountError(MalformedError, ValueError):
    """The standard library's executors raise ``ValueError`` for such an argument."""


def require_count(name: str, value: object, least: int, most: int | None = None) -> None:
    if type(value) is not int or value < least or (most is not None and value > most):
        expected = f"a number of at least {least}" if most is None else f"a number from {least} to {most}"
        raise _CountError(Reason.MALFORMED, f"{name} is invalid", expected=expected, actual=repr(value)[:80])


@dataclass(frozen=True, slots=True)
class ExecutorSettings:
    """The arguments of :meth:`keyquorum.Client.executor`."""

    job: FunctionJob
    max_workers: int
    idle_seconds: float
    retries: int
    show_output: bool

    @staticmethod
    def read(
        max_workers: int,
        idle: Duration,
        retries: int,
        packages: Packages,
        allow_pickle: bool,
        show_output: bool | None,
        options: dict[str, Any],
    ) -> ExecutorSettings:
        """Raises :class:`MalformedError`."""
        require_count("max_workers", max_workers, 1, _MAX_JOBS)
        require_count("retries", retries, 0, 100)
        if not 1 <= (idle_seconds := seconds(idle, "idle")) <= MAX_LIFETIME:
            raise wrong("idle", f"between a second and {MAX_LIFETIME // 86400} days", idle)
        for name in ("nodes", "idempotency_key", "rerun_failed", "resume"):
            if name in options:
                raise wrong("option of an executor", "one for a new job on one machine", name)
        if options.get("outputs"):  # its jobs come and go, and no one would sign what they leave
            raise wrong("option of an executor", "no `outputs`; `@keyquorum.job` and `submit` have them", "outputs")
        options = {**options, "egress": [*(words(options.get("egress"), "egress") or ()), CHANNEL]}
        job = FunctionJob.read("an executor", packages, allow_pickle, options, Resources(wall_seconds=_WALL_SECONDS))
        return ExecutorSettings(job, max_workers, idle_seconds, retries, shows_output(show_output))


class JobGroup:
    """Any thread can call its public methods, except for :meth:`start`."""

    def __init__(
        self,
        client: AsyncClient,
        session: Session,
        settings: ExecutorSettings,
        files: Mapping[str, bytes],
        first_initializer: PickledCall,
        initializer: PickledCall,
    ) -> None:
        self._client = client
        self._session = session
        self._settings = settings
        self._files = files
        self._first_initializer = first_initializer
        self._initializer = initializer
        self._samples = DrawnSamples()
        self._room = threading.Condition()
        """It guards the three values below."""
        self._calls = 0
        self._bytes = 0
        self._is_open = True
        self._ended = threading.Event()
        self._jobs: dict[str, WarmJob] = {}
        """Invariant: a job stays here until it has ended, or its cancellation has been answered or has failed."""
        self._all_jobs: list[str] = []
        self._newest_job: WarmJob | None = None
        """The last job that has left by itself."""

    @property
    def jobs(self) -> tuple[str, ...]:
        return tuple(self._all_jobs if self._ended.is_set() else self._jobs)

    def add(self, call: PendingCall, *, may_wait: bool) -> None:
        call.future.add_done_callback(self._note_cancelled)
        with self._room:
            # A callback of a future runs on the thread that makes room.
            if may_wait and threading.get_ident() != self._thread:
                self._room.wait_for(partial(self._has_room, call.pickled.size))
            if not self._is_open:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._calls += 1
            self._bytes += call.pickled.size
            self._loop.call_soon_threadsafe(self._add, call)

    def stop(self, future: Future[Any]) -> None:
        self._soon(partial(self._pool.stop, future))

    def shutdown(self, *, wait: bool, cancel_futures: bool) -> None:
        self._close()
        if cancel_futures:
            self._soon(self._pool.cancel_waiting)
        self._soon(self._closing.set)
        if wait:
            try:
                self._wait_for_end()
            except BaseException:
                self.abort()
                raise

    def release(self) -> None:
        """End the jobs after the last call. The garbage collector calls this, so it takes no lock."""
        if os.getpid() == self._process:
            self._soon(self._closing.set)

    def abort(self) -> None:
        self._close()
        self._soon(self._aborting.set)
        self._wait_for_end()

    def _wait_for_end(self) -> None:
        if threading.get_ident() != self._thread:  # a callback of a future would wait for itself
            self._ended.wait()

    def _at_exit(self) -> None:
        if os.getpid() == self._process:  # a forked child has no background thread, and the jobs are its parent's
            self.abort()

    def _close(self) -> None:
        with self._room:
            self._is_open = False
            self._room.notify_all()

    def _soon(self, step: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the client is closed, and has ended this executor
            self._loop.call_soon_threadsafe(step)

    def _has_room(self, size: int) -> bool:
        fits = self._calls < _MAX_CALLS and self._bytes + size <= _MAX_QUEUED_BYTES
        return fits or not self._calls or not self._is_open

    def _note_cancelled(self, future: Future[Any]) -> None:
        if future.cancelled():
            self._soon(self._pool.dispatch)

    # -- on the client's event loop -----------------------------------------------------------------------------------

    def _add(self, call: PendingCall) -> None:
        self._pool.add(call)
        if self._ended.is_set():
            self._pool.fail_waiting(_stopped)
        self._pool.dispatch()

    def _left(self, call: PendingCall) -> None:
        with self._room:
            self._calls -= 1
            self._bytes -= call.pickled.size
            self._room.notify_all()

    async def start(self) -> None:
        """The first job is submitted now, so that the caller gets the refusal of a policy."""
        self._loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._thread = threading.get_ident()
        self._pool = CallPool(self._left)
        self._hopeful_places = 0
        self._closing = asyncio.Event()
        self._aborting = asyncio.Event()
        self._task = asyncio.create_task(self._run(await self._submit_job()))
        atexit.register(self._at_exit)

    async def _run(self, first: WarmJob) -> None:
        others = [None] * (self._settings.max_workers - 1)
        places = [asyncio.create_task(self._keep_place(job)) for job in (first, *others)]
        try:
            await until_first(self._drained(), self._aborting.wait())
            self._pool.cancel_waiting()
            await self._quit_idle_jobs()
        finally:
            self._close()
            self._pool.cancel_waiting()
            for task in places:
                if not task.cancelling():
                    task.cancel()
            try:
                await asyncio.wait(places)
                await asyncio.gather(*map(self._drop, list(self._jobs.values())))
                if self._newest_job is not None and not self._aborting.is_set():
                    await self._newest_job.check_gpu_usage()
            finally:
                self._pool.fail_waiting(_stopped)
                self._ended.set()
                atexit.unregister(self._at_exit)

    async def _drained(self) -> None:
        await self._closing.wait()
        await self._pool.is_empty.wait()

    async def _quit_idle_jobs(self) -> None:
        """Such a job completes, and needs no cancellation."""
        idle = [lane for lane in self._pool.lanes if lane.is_connected and not lane.calls]
        for lane in idle:
            lane.should_quit = True
            lane.has_news.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(_QUIT_SECONDS):
                for lane in idle:
                    await lane.closed.wait()

    async def _keep_place(self, job: WarmJob | None) -> None:
        """Use one job after the other. The next one is submitted only when a call waits."""
        is_doubtful = False
        while True:
            # Two places whose jobs always fail must not keep the calls waiting for each other.
            self._hopeful_places += not is_doubtful
            try:
                failure = await self._use(job)
            finally:
                self._hopeful_places -= not is_doubtful
            job = None
            is_doubtful = failure is not None and await self._start_failed(failure)
            await self._pool.has_waiting.wait()

    async def _use(self, job: WarmJob | None) -> Exception | None:
        """Returns the error of a job that never became ready."""
        failure = None
        try:
            job = job or await self._submit_job()
            is_first = job.id == self._all_jobs[0]
            await job.serve(self._pool, self._first_initializer if is_first else self._initializer)
            self._newest_job = job
        except Exception as error:
            failure = error
        if job is None:
            return failure
        await self._drop(job)
        if failure is not None and not job.was_ready:
            return failure
        if self._is_open:
            why = failure or job.why_left
            _LOG.warning("job %s has ended, so later calls get a new one without its state: %s", job.id, why)
        return None

    async def _drop(self, job: WarmJob) -> None:
        await job.close()
        del self._jobs[job.id]

    async def _start_failed(self, error: Exception) -> bool:
        """Waiting calls fail, unless another job is ready or on its way. Returns whether there is one."""
        has_other = bool(self._hopeful_places or self._pool.lanes)
        if self._pool.has_waiting.is_set() and not has_other:
            self._pool.fail_waiting(partial(copy.copy, error))
            return False
        # The text of an initializer's exception can have the owner's data.
        why = error if isinstance(error, KeyquorumError) else type(error).__name__
        _LOG.warning("warning: a job of an executor could not start: %s", why)
        if has_other:
            await asyncio.sleep(_AFTER_FAILURE_SECONDS)
        return has_other

    async def _submit_job(self) -> WarmJob:
        settings = self._settings
        arguments = PYTHON, CHANNEL, str(settings.idle_seconds), "show" if settings.show_output else "hide"
        entrypoint = "python", "-m", "keyquorum_calls.relay", *arguments
        connection = self._session.connection("owner")
        dialer = ChannelDialer(connection.own_channel, connection.error, self._session.clock)
        try:
            await connection.ready()  # a workload has no certificate before its login
            dialer.prepare()
            job = await settings.job.submit(self._client, {**self._files, **program_files()}, entrypoint, "executor")
        except BaseException:
            await dialer.close()
            raise
        state = JobProcessState(self._samples, allow_pickle=settings.job.allow_pickle, show_output=settings.show_output)
        self._jobs[job.id] = WarmJob(self._client, self._session, job.id, job.job.manifest, state, dialer)
        self._all_jobs.append(job.id)
        return self._jobs[job.id]


def _stopped() -> UnavailableError:
    return UnavailableError(Reason.UNAVAILABLE, "the executor was stopped before this call was answered")
