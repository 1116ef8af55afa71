"""Calls each PKCS#11 library in a separate thread, so that a library that hangs delays only its own callers.

Each library has one thread, because not all libraries allow calls from several. A call has a deadline. A thread cannot
be stopped, so a call that takes longer continues in it. Until that call ends, all others are refused at once.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from keyquorum_core.errors import Reason, UnavailableError

ANSWER_SECONDS: Final = 5.0
"""The deadline of calls that others wait for."""
BULK_SECONDS: Final = 60.0
"""The deadline for a login, and for calls that read many keys, when a keystore is opened."""


class ModuleThread:
    """The thread for the library ``path``. Get it with :meth:`of`."""

    _all: dict[str, ModuleThread] = {}  # noqa: RUF012 - all threads of this process

    def __init__(self, path: str) -> None:
        self.path = path
        self._lock = threading.Lock()
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]]] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._late_at: float | None = None
        """The deadline of the running call, by the monotonic clock."""

    @classmethod
    def of(cls, path: str) -> ModuleThread:
        return cls._all.setdefault(path, cls(path))

    def call[T](self, function: Callable[[], T], seconds: float = ANSWER_SECONDS) -> T:
        """Call ``function`` in the thread, and wait for its result. Raises its error, or ``TIMEOUT``."""
        future = self._submit(function, seconds)
        try:
            return future.result(seconds)
        except TimeoutError:
            future.cancel()
            raise self._silent() from None

    async def ask[T](self, function: Callable[[], T], seconds: float = ANSWER_SECONDS) -> T:
        """:meth:`call` for the event loop, which continues meanwhile."""
        try:
            async with asyncio.timeout(seconds):
                return await asyncio.wrap_future(self._submit(function, seconds))
        except TimeoutError:
            raise self._silent() from None

    def _submit[T](self, function: Callable[[], T], seconds: float) -> Future[T]:
        if self._late_at is not None and time.monotonic() > self._late_at:
            raise self._silent()
        with self._lock:
            if self._thread is None or not self._thread.is_alive():  # also in a process that was forked
                self._calls, self._late_at = SimpleQueue(), None
                self._thread = threading.Thread(target=self._run, args=(self._calls,), name="pkcs11", daemon=True)
                self._thread.start()
        future: Future[T] = Future()
        self._calls.put((future, partial(self._timed, function, seconds)))
        return future

    def _run(self, calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]]]) -> None:
        while True:
            future, function = calls.get()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except BaseException as error:
                    future.set_exception(error)
            del future, function  # they can refer to secrets

    def _timed[T](self, function: Callable[[], T], seconds: float) -> T:
        self._late_at = time.monotonic() + seconds
        try:
            return function()
        finally:
            self._late_at = None

    def _silent(self) -> UnavailableError:
        return UnavailableError(
            Reason.TIMEOUT,
            "the PKCS#11 module does not answer",
            expected="an answer in time",
            actual=f"none from {self.path}",
            next_step="Check the token and its connection. It is used again as soon as it answers.",
        )
