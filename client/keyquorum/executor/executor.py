"""A :class:`concurrent.futures.Executor` on attested jobs that stay warm."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence, Sized
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from functools import partial
from types import ModuleType, TracebackType
from typing import Any, Final

from keyquorum.aio import AsyncClient
from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.session import Session
from keyquorum.executor import serving
from keyquorum.executor.job_group import ExecutorSettings, JobGroup, require_count
from keyquorum.executor.joblib_backend import joblib_backend
from keyquorum.executor.pickling import inner_function
from keyquorum.executor.pool import PendingCall
from keyquorum.executor.program import Invocation, call_each, call_seeded
from keyquorum.executor.project import Project
from keyquorum.executor.samples import seeded_states
from keyquorum.executor.snapshots import PickledCall, SentValue, ValueSnapshots
from keyquorum_core.errors import MalformedError, Reason

_KEPT_SHARE: Final = 8
"""A job keeps recent large arguments in up to an eighth of its memory."""
_MAX_KEPT_BYTES: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class _Mapped:
    """The function of one ``map``. Its calls compare each variable with its snapshot only once."""

    function: Callable[..., Any]
    unchanged: set[SentValue] | None


class JobExecutor(Executor):
    """An executor that runs calls in attested jobs, which stay warm between calls.

    Create it with :meth:`Client.executor`, and use it in a ``with`` block. If the block raises an exception, the
    remaining calls and the jobs are cancelled.
    """

    def __init__(
        self,
        client: AsyncClient,
        session: Session,
        run: Callable[[Coroutine[Any, Any, None]], None],
        settings: ExecutorSettings,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        modules: Sequence[ModuleType],
        per_machine: Sequence[str],
    ) -> None:
        project = Project(modules, per_machine, settings.job.variables, settings.job.selection(session.profile))
        kept_bytes = min(_MAX_KEPT_BYTES, (settings.job.options["resources"].least.memory_mib << 20) // _KEPT_SHARE)
        self._snapshots = ValueSnapshots(project, kept_bytes)
        self._retries = settings.retries
        self._max_workers = settings.max_workers
        """Dask reads this attribute of any executor, to learn how many tasks it can run at once."""
        begin: Invocation = initializer or type(None), initargs, {}
        later = first = self._pickled(begin, is_initializer=True)
        if states := seeded_states():  # only one job continues them, so that no samples repeat
            first = self._pickled((call_seeded, (states, begin), {}), begin[:1])
        self._group = JobGroup(client, session, settings, project.files, first, later)
        run(self._group.start())
        weakref.finalize(self, self._group.release).atexit = False

    @property
    def jobs(self) -> tuple[str, ...]:
        """The ids of the jobs that are starting or in use, or after shutdown, of all jobs that were used. Their logs
        contain the calls' output."""
        return self._group.jobs

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call with a copy of its arguments. This blocks while the queue is full.

        The future raises the function's exception. It raises :class:`UnavailableError` if the job dies during the call
        (``JOB_FAILED``), or if the worker or the connection is lost.
        """
        given: object = fn
        if isinstance(given, _Mapped):
            chunk: Any = args[0]
            return self._submit_each([(given.function, arguments, {}) for arguments in chunk], given.unchanged)
        return self._queue(self._pickled((fn, args, kwargs)), _kind_of(fn))

    def map[T](
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        **options: Any,
    ) -> Iterator[T]:
        """Like the built-in ``map``. Each group of ``chunksize`` items is sent and run as one call."""
        require_count("chunksize", chunksize, 1)
        # A generator can change a variable between two calls.
        mapped: Any = _Mapped(fn, set() if all(isinstance(items, Sized) for items in iterables) else None)
        rows = zip(*iterables, strict=False)
        chunks = iter(lambda: list(itertools.islice(rows, chunksize)), [])
        return _flattened(super().map(mapped, chunks, timeout=timeout, **options))

    def stop(self, future: Future[Any]) -> bool:
        """Stop a call, even if it is running. Returns false if its future was already done.

        The future then raises ``CancelledError``, unless the call completes first. The call receives a
        ``KeyboardInterrupt``, and its job is replaced if the call is still running five seconds later.
        """
        if future.done():
            return False
        if not future.cancel():
            self._group.stop(future)
        return True

    def joblib_backend(self) -> Any:
        """Return a backend for ``joblib.parallel_config`` that runs joblib's tasks on all jobs of this executor."""
        # joblib limits its own queue, and submits while it holds a lock that its callbacks need.
        return joblib_backend(partial(self._submit_each, is_joblib=True), self.stop, self._max_workers)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls, and stop the jobs after the last one. Pressing Ctrl-C during the wait cancels the
        jobs."""
        self._group.shutdown(wait=wait, cancel_futures=cancel_futures)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.shutdown()
        else:
            self._group.abort()

    def __reduce__(self) -> Any:
        raise TypeError("an executor cannot be pickled. Create one in each process")

    def _submit_each(
        self, invocations: list[Invocation], unchanged: set[SentValue] | None = None, *, is_joblib: bool = False
    ) -> Future[Any]:
        """Libraries that use joblib count on each task getting its own copy of a random generator."""
        callees = list({id(function): function for function, _, _ in invocations}.values())
        pickled = self._pickled((call_each, (invocations,), {}), callees, unchanged, may_repeat_samples=is_joblib)
        return self._queue(pickled, (_kind_of(callees[0]), len(invocations)), may_wait=not is_joblib)

    def _queue(self, pickled: PickledCall, kind: Any, *, may_wait: bool = True) -> Future[Any]:
        call = PendingCall(Future(), pickled, kind, self._retries)
        self._group.add(call, may_wait=may_wait)
        return call.future

    def _pickled(
        self, invocation: Invocation, callees: Sequence[Any] = (), unchanged: set[SentValue] | None = None, **how: bool
    ) -> PickledCall:
        for function in callees or invocation[:1]:
            if not callable(function):
                raise wrong("the function", "something that can be called", type(function))
        pickled = self._snapshots.pickle(
            invocation[0], invocation[1], invocation[2], callees=callees, unchanged=unchanged, **how
        )
        if (size := len(pickled.content) + sum(part.size for part in pickled.parts)) > serving.MAX_BYTES:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the call is too large",
                expected=f"{serving.MAX_BYTES} bytes",
                actual=size,
                next_step="Send it in parts, or make it a data set.",
            )
        return pickled


def _kind_of(function: Callable[..., Any]) -> object:
    """Calls of the same kind are expected to take equally long."""
    inner = inner_function(function)
    return getattr(inner, "__code__", None) or getattr(inner, "__qualname__", type(inner))


def _flattened[T](chunks: Iterator[list[T]]) -> Iterator[T]:
    for chunk in chunks:
        chunk.reverse()
        while chunk:
            yield chunk.pop()
