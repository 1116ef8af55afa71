"""The synchronous client. It runs the asynchronous client on an event loop in a background thread.

Methods, arguments and errors are the same. Callbacks run on the background thread. Ctrl-C cancels the current call; the
client stays usable.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator, Sequence
from concurrent.futures import CancelledError
from contextlib import contextmanager
from functools import partial
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Any, Self

from keyquorum._sync_methods import SyncMethods
from keyquorum.aio import AsyncClient, present_profile
from keyquorum.cluster.arguments import Duration, JobId, job_id_of, seconds
from keyquorum.cluster.connection import check_process
from keyquorum.cluster.files.keyfiles import PassphraseSource
from keyquorum.cluster.guards import before_sigterm
from keyquorum.cluster.profile import Profile
from keyquorum.cluster.session import CONFIRM_GRACE
from keyquorum.secrets.defaults import DEFAULT_NAME
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_runtime.tls.caller_tls import renewals_ended

if TYPE_CHECKING:
    from keyquorum.executor.executor import JobExecutor
    from keyquorum.executor.function_job import Packages
    from keyquorum.secrets.blocking import Cipher

__all__ = ["Client", "connect"]

_CLEAN_UP_SECONDS = 6.0


class Client(SyncMethods):
    """The client for one cluster. Owners use it to run jobs and encrypt data, and operators to manage keys.

    Create it with :func:`connect`. Methods for owners need the section ``[owner]`` in the profile, and methods for
    operators need ``[operator]``. Key files are unlocked when they are first needed. The client is thread-safe.

    The client verifies the coordinator's answers against the profile's roster and the owner's own signatures. It cannot
    verify job states, times and health reports, so it bases no decision on them. Any failure outside this process is
    raised as a :class:`keyquorum.KeyquorumError`, never as another exception.
    """

    def __init__(
        self,
        profile: Profile,
        *,
        passphrase: PassphraseSource = None,
        confirm_grace: float = CONFIRM_GRACE,
        reason: str | None = None,
    ) -> None:
        self.profile = profile
        self._async = AsyncClient(profile, passphrase=passphrase, confirm_grace=confirm_grace, reason=reason)
        self._process = 0  # the one that has the background thread
        self._lock = threading.Lock()
        self._closed = False

    def __repr__(self) -> str:
        return repr(self._async).removeprefix("Async")

    def __reduce__(self) -> tuple[object, ...]:
        """Another process gets a client of its own. The bytes have the profile's path, and no passphrase or key."""
        session = self._async._session
        return partial(connect, confirm_grace=session.grace, reason=session.reason or None), (self.profile,)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def executor(
        self,
        max_workers: int = 1,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        idle: Duration = "10m",
        retries: int = 0,
        modules: Sequence[ModuleType] = (),
        per_machine: Sequence[str] = (),
        packages: Packages = (),
        allow_pickle: bool = False,
        show_output: bool | None = None,
        **options: Any,
    ) -> JobExecutor:
        """Return a :class:`concurrent.futures.Executor` that runs calls on ``max_workers`` attested jobs, which stay
        warm.

        Each job runs ``initializer(*initargs)``, and then one call at a time, so its global variables persist between
        calls. A job stops when it has had no call for the duration ``idle``, and the next call starts a new job. If a
        job dies or loses its connection, the running call fails, or is retried up to ``retries`` times and may then run
        twice. Calls that had not started run later.

        The other arguments are those of :func:`keyquorum.job`, except that ``wall_seconds`` defaults to 12 hours. The
        method returns once the first job is submitted, and raises the errors of :meth:`submit`.
        """
        from keyquorum.executor.executor import JobExecutor
        from keyquorum.executor.job_group import ExecutorSettings

        settings = ExecutorSettings.read(max_workers, idle, retries, packages, allow_pickle, show_output, options)
        return JobExecutor(
            self._async, self._async._session, self._run, settings, initializer, tuple(initargs), modules, per_machine
        )

    def cipher(
        self,
        key: str,
        *,
        name: str = DEFAULT_NAME,
        classification: str,
        export_control: str = "",
        reuse: Duration = 0,
        stock: int | None = None,
    ) -> Cipher:
        """Return a cipher for small secrets, such as passwords, database fields and data keys. This makes no network
        call.

        A ciphertext can be decrypted only with the same ``key``, ``name``, ``classification`` and ``export_control``.
        ``reuse`` is how long this process may cache a slot's key, at most a day. If it is 0, a quorum authorises every
        call. ``stock`` is the size of the reserve of key slots, each of which allows one encryption while a custodian
        is offline. The default is 1,000, or fewer under a low quota.
        """
        from keyquorum.secrets.blocking import Cipher

        made = self._async.cipher(
            key, name=name, classification=classification, export_control=export_control, reuse=reuse, stock=stock
        )
        return Cipher(made, self._run)

    @contextmanager
    def cancel_on_error(self, *jobs: JobId) -> Iterator[None]:
        """Cancel the jobs if the ``with`` block raises an exception, for example after Ctrl-C or a timeout.

        The exception propagates, with a note for each job that had not finished. The jobs are also cancelled if the
        client is closed while another thread is in the block, or if SIGTERM arrives while the main thread is in it.
        """
        job_ids = [job_id_of(job) for job in jobs]
        with self._guarding(job_ids):
            try:
                yield
            except BaseException as cause:
                self._abandon(job_ids, cause)
                raise

    def _abandon(self, job_ids: Sequence[str], cause: BaseException) -> None:
        from keyquorum.jobs.cancelling import may_still_run

        try:
            self._run(self._async._abandon(job_ids, cause))
        except KeyquorumError:
            if self._closed and self._process == os.getpid() and threading.current_thread() is not self._thread:
                self._thread.join()  # the thread that closes the client cancels the jobs first
            for job_id in job_ids:
                if note := self._async._guarded.notes.get(job_id, may_still_run(job_id)):
                    cause.add_note(note)

    @contextmanager
    def _guarding(self, job_ids: Sequence[str]) -> Iterator[None]:
        """Cancel the jobs if the client is closed or the process is terminated during the block."""
        with self._lock:
            loop = None if self._closed else self._running_loop()

        def abandon() -> None:
            # The interrupted thread may hold the lock of `_run`.
            if loop is not None and not self._closed and self._process == os.getpid():
                asyncio.run_coroutine_threadsafe(self._async._abandon_guarded(), loop).result()

        with self._async._guarded.holding(job_ids), before_sigterm(abandon):
            yield

    def _running_loop(self) -> asyncio.AbstractEventLoop:
        """Start the background thread at the first call, so that a client can be made before a fork."""
        if self._closed:
            raise StateError(Reason.STATE, "this client is closed", next_step="Connect again.")
        if self._process != os.getpid():
            self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(target=self._loop.run_forever, name="keyquorum-client", daemon=True)
            self._thread.start()
            self._process = os.getpid()
        return self._loop

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        try:
            check_process()
            with self._lock:
                loop = self._running_loop()
                if threading.current_thread() is self._thread:
                    step = "Use the client in another thread."
                    raise StateError(Reason.STATE, "a callback cannot wait for its own client", next_step=step)
                future = asyncio.run_coroutine_threadsafe(work, loop)
        except StateError:
            work.close()
            raise
        try:
            return future.result()
        except CancelledError:
            raise UnavailableError(Reason.UNAVAILABLE, "the client was closed during this call") from None
        except BaseException:
            future.cancel()
            raise

    def close(self) -> None:
        """Close the connections, discard the keys and stop the background thread. It is safe to repeat the call.

        Calls that are still running in other threads are cancelled, and so are the jobs of open blocks of
        :meth:`cancel_on_error`.
        """
        with self._lock:
            closed, self._closed = self._closed, True
        if closed or self._process != os.getpid():
            return
        try:
            asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop).result()
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    async def _shut_down(self) -> None:
        await self._async._abandon_guarded()
        await renewals_ended()
        if interrupted := [task for task in asyncio.all_tasks() if task.cancelling()]:
            await asyncio.wait(interrupted, timeout=_CLEAN_UP_SECONDS)  # an interrupted submit cancels its job
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self._async.close()
        await self._loop.shutdown_asyncgens()
        await self._loop.shutdown_default_executor()

    def _iterate[T](self, items: AsyncGenerator[T]) -> Generator[T]:
        try:
            while (item := self._run(_next(items))) is not None:
                yield item
        finally:
            if not self._closed:
                self._run(_close(items))


async def _next[T](items: AsyncGenerator[T]) -> T | None:
    return await anext(items, None)


async def _close[T](items: AsyncGenerator[T]) -> None:
    for _ in range(100):
        try:
            await items.aclose()
        except RuntimeError:  # the generator still runs an interrupted step
            await asyncio.sleep(0.01)
        else:
            return


def connect(
    profile: str | os.PathLike[str] | Profile | None = None,
    *,
    passphrase: PassphraseSource = None,
    confirm_grace: Duration = CONFIRM_GRACE,
    reason: str | None = None,
) -> Client:
    """Create a client for the cluster that the profile describes. Use it in a ``with`` block.

    ``profile`` is a path, or the NAME in ``~/.config/keyquorum/NAME/profile.toml``. It defaults to the environment
    variable ``KEYQUORUM_PROFILE``, and then to ``~/.config/keyquorum/profile.toml``. A profile from ``keyquorum join``
    first fetches the newest roster.

    ``passphrase`` unlocks the key files. Pass a string, or a function that takes the path of a key file and returns its
    passphrase. If it is ``None``, the client uses the environment variable ``KEYQUORUM_PASSPHRASE``, or else the key
    files that ``keyquorum unlock`` has unlocked.

    ``confirm_grace`` is how many seconds the client waits for further answers when it has enough to use a new key, but
    too few to confirm it.

    If you give a ``reason``, which defaults to ``KEYQUORUM_REASON``, a call that lacks approvals requests them and
    waits. Jobs and services then have public manifests, so that approvers can read them.

    Raises the errors of :func:`keyquorum.load_profile`.
    """
    return Client(
        present_profile(profile),
        passphrase=passphrase,
        confirm_grace=seconds(confirm_grace, "confirm_grace"),
        reason=reason,
    )
