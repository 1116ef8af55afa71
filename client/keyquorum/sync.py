"""The synchronous client. It runs the asynchronous client on an event loop in a background thread.

Methods, arguments and errors are the same. Callbacks run on the background thread. Ctrl-C cancels the current call; the
client stays usable.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Coroutine, Generator
from concurrent.futures import CancelledError
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar

from keyquorum._sync_methods import SyncMethods
from keyquorum.aio import AsyncClient, present_profile
from keyquorum.cluster.arguments import Duration, seconds
from keyquorum.cluster.connection import check_process
from keyquorum.cluster.files.keyfiles import PassphraseSource
from keyquorum.cluster.profile import Profile
from keyquorum.cluster.session import CONFIRM_GRACE
from keyquorum.data.small.defaults import DEFAULT_NAME, DEFAULT_STOCK
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_runtime.tls.caller_tls import renewals_ended

if TYPE_CHECKING:
    from keyquorum.data.small.blocking import Cipher

__all__ = ["Client", "connect"]

T = TypeVar("T")


class Client(SyncMethods):
    """The client of one cluster. Owners run jobs and encrypt data with it, operators manage keys.

    Create it with :func:`connect`. A method for owners needs the section ``[owner]`` in the profile, a method for
    operators needs ``[operator]``. Key files are opened when they are first needed. Several threads can use one client.

    The client verifies the coordinator's answers against the profile's roster and the owner's own signatures. It cannot
    verify job states, times and health reports, so it bases no decision on them. If something goes wrong outside this
    process, a method raises a :class:`keyquorum.KeyquorumError` and no other exception.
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

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def cipher(
        self,
        key: str,
        *,
        name: str = DEFAULT_NAME,
        classification: str,
        export_control: str = "",
        reuse: Duration = 0,
        stock: int = DEFAULT_STOCK,
    ) -> Cipher:
        """Return a cipher for small secrets, such as passwords, fields and data keys. This asks no one yet.

        A ciphertext opens only with the same ``key``, ``name``, ``classification`` and ``export_control``. ``reuse`` is
        how long this process may keep a slot's key, at most a day. With 0, a quorum decides on every call. ``stock`` is
        the number of confirmed slots to keep for times when a custodian is away.
        """
        from keyquorum.data.small.blocking import Cipher

        made = self._async.cipher(
            key, name=name, classification=classification, export_control=export_control, reuse=reuse, stock=stock
        )
        return Cipher(made, self._run)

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

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            check_process()
            with self._lock:
                future = asyncio.run_coroutine_threadsafe(work, self._running_loop())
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
        """Close the connections, forget the keys and end the background thread. Calling it again is harmless.

        Calls that are still running in other threads are cancelled.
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
        await renewals_ended()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self._async.close()
        await self._loop.shutdown_asyncgens()
        await self._loop.shutdown_default_executor()

    def _iterate(self, items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
        try:
            while (item := self._run(_next(items))) is not None:
                yield item
        finally:
            if not self._closed:
                self._run(_close(items))


async def _next(items: AsyncGenerator[T, None]) -> T | None:
    return await anext(items, None)


async def _close(items: AsyncGenerator[T, None]) -> None:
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
    """Create a client for the cluster that the profile names. Use it in a ``with`` block.

    ``profile`` is a path, or the name of ``~/.config/keyquorum/NAME/profile.toml``. The default is the environment
    variable ``KEYQUORUM_PROFILE``, then ``~/.config/keyquorum/profile.toml``. A profile from ``keyquorum join`` first
    gets the newest roster.

    ``passphrase`` opens the key files. It is a text, or a function that gets the path of a key file and returns its
    passphrase, or ``None`` to use the environment variable ``KEYQUORUM_PASSPHRASE``. Without either,
    the client uses what ``keyquorum unlock`` has unlocked.

    ``confirm_grace``: when there are enough answers to use a new key but not to confirm it, the client waits this many
    seconds for more answers.

    With a ``reason``, by default ``KEYQUORUM_REASON``, a call that lacks approvals asks for them, and waits.
    Jobs and services then get public manifests, which approvers can read.

    Raises the errors of :func:`keyquorum.load_profile`.
    """
    return Client(
        present_profile(profile),
        passphrase=passphrase,
        confirm_grace=seconds(confirm_grace, "confirm_grace"),
        reason=reason,
    )
