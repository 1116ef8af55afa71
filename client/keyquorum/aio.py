"""The asynchronous client. :mod:`keyquorum.sync` has the same methods for code without an event loop.

::

    async with keyquorum.aio.connect("profile.toml", passphrase=…) as client:
        job = await client.submit("examples/h2_vqe", key="demo", regions=["eu"])
        async for event in client.watch(job.id):
            print(event.state)
        async with client.result(job) as result:
            result.save("out")
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self
from weakref import WeakSet

from keyquorum._async_methods import AsyncMethods
from keyquorum.cluster.arguments import Duration, JobId, job_id_of, seconds
from keyquorum.cluster.files.keyfiles import PassphraseSource
from keyquorum.cluster.files.profiles import find_profile, has_joined
from keyquorum.cluster.guards import GuardedJobs
from keyquorum.cluster.profile import Profile, load_profile
from keyquorum.cluster.session import CONFIRM_GRACE, Session
from keyquorum.secrets.defaults import DEFAULT_NAME
from keyquorum_core.errors import KeyquorumError

if TYPE_CHECKING:
    from keyquorum.secrets.cipher import AsyncCipher, KeyCacheLimit

__all__ = ["AsyncClient", "connect"]

_BOARD_SECONDS = 2.0
_asking_board = threading.Lock()


class AsyncClient(AsyncMethods):
    """The asynchronous client for one cluster. Owners use it to run jobs and encrypt data, and operators to manage
    keys.

    Create it with :func:`connect`. Methods for owners need the section ``[owner]`` in the profile, and methods for
    operators need ``[operator]``. Key files are unlocked when they are first needed.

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
        clock: Callable[[], float] = time.time,
        reason: str | None = None,
    ) -> None:
        self.profile = profile
        self._session = session = Session(profile, passphrase=passphrase, confirm_grace=confirm_grace, clock=clock)
        session.reason = session.reason if reason is None else reason
        session.approvals = lambda *asked: self._approvals.waiting(*asked)
        self._guarded = GuardedJobs()
        self._abandoning = asyncio.Lock()
        self._ciphers: WeakSet[AsyncCipher] = WeakSet()

    @cached_property
    def _room(self) -> KeyCacheLimit:
        from keyquorum.secrets.cipher import KeyCacheLimit

        return KeyCacheLimit()

    def __repr__(self) -> str:
        return f"AsyncClient({self.profile.cluster} at {self.profile.coordinator}, {self.profile.callers()})"

    def __reduce__(self) -> tuple[object, ...]:
        """Another process gets a client of its own. The bytes have the profile's path, and no passphrase or key."""
        session = self._session
        return partial(connect, confirm_grace=session.grace, reason=session.reason or None), (self.profile,)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def cipher(
        self,
        key: str,
        *,
        name: str = DEFAULT_NAME,
        classification: str,
        export_control: str = "",
        reuse: Duration = 0,
        stock: int | None = None,
    ) -> AsyncCipher:
        """Return a cipher for small secrets, such as passwords, database fields and data keys. This makes no network
        call.

        A ciphertext can be decrypted only with the same ``key``, ``name``, ``classification`` and ``export_control``.
        ``reuse`` is how long this process may cache a slot's key, at most a day. If it is 0, a quorum authorises every
        call. ``stock`` is the size of the reserve of key slots, each of which allows one encryption while a custodian
        is offline. The default is 1,000, or fewer under a low quota.
        """
        from keyquorum.secrets.cipher import AsyncCipher

        made = AsyncCipher(self._session, key, name, (classification, export_control), reuse, stock, self._room)
        self._ciphers.add(made)
        return made

    @asynccontextmanager
    async def cancel_on_error(self, *jobs: JobId) -> AsyncIterator[None]:
        """Cancel the jobs if the ``with`` block raises an exception, for example after Ctrl-C or a timeout.

        The exception propagates, with a note for each job that had not finished. The jobs are also cancelled if the
        client is closed while another task is in the block.
        """
        job_ids = [job_id_of(job) for job in jobs]
        with self._guarded.holding(job_ids):
            try:
                yield
            except BaseException as cause:
                await self._abandon(job_ids, cause)
                raise

    async def _abandon(self, job_ids: Sequence[str], cause: BaseException) -> None:
        """Cancel the jobs, unless :meth:`close` or SIGTERM has just done so. ``cause`` gets a note for each."""
        async with self._abandoning:
            notes = {job_id: self._guarded.notes.get(job_id) for job_id in job_ids}
        notes |= await self._cancel_quietly([job_id for job_id, note in notes.items() if note is None])
        for note in filter(None, notes.values()):
            cause.add_note(note)

    async def _abandon_guarded(self) -> None:
        """Cancel the jobs of all open blocks of :meth:`cancel_on_error`."""
        async with self._abandoning:
            if job_ids := [job_id for job_id in self._guarded.job_ids() if job_id not in self._guarded.notes]:
                notes = await self._cancel_quietly(job_ids)
                self._guarded.notes.update(notes)
                for note in filter(None, notes.values()):
                    logging.getLogger("keyquorum").warning("%s", note)

    async def _cancel_quietly(self, job_ids: Sequence[str]) -> dict[str, str]:
        from keyquorum.jobs.cancelling import cancel_abandoned

        return await cancel_abandoned(partial(self.cancel, why="its caller no longer waits for it"), job_ids)

    async def close(self) -> None:
        """Close the connections and discard the keys. It is safe to call this more than once.

        It first cancels the jobs of open blocks of :meth:`cancel_on_error`.
        """
        await self._abandon_guarded()
        for each in list(self._ciphers):
            each.close()
        await self._session.close()


def present_profile(given: str | os.PathLike[str] | Profile | None) -> Profile:
    """Loads a profile. One that has joined first gets the newest roster, if the board answers. It asks the board again
    if too few of the custodians that it knows are left."""
    if isinstance(given, Profile):
        profile = given
    else:
        path = find_profile(given)
        if os.path.isfile(path) and has_joined(path):
            _ask_board(path)
        profile = load_profile(path)
    if profile.path is not None and not profile.roster_sources and has_joined(profile.path):
        profile.roster_sources.append(_Board(profile.path))
    if not profile.roster.is_migrated:
        _follow_migration(profile)
    return profile


def _follow_migration(profile: Profile) -> None:
    """If this fails, work without a network is still possible, and the first call to the cluster is refused."""
    from keyquorum.admin.proposals.custodians import run_in_thread
    from keyquorum.migration.profiles import follow_migration

    try:
        run_in_thread(follow_migration(profile))
    except KeyquorumError as error:
        logging.getLogger("keyquorum").warning("could not look for a migrated roster: %s", error.message)


def _ask_board(path: Path) -> None:
    from keyquorum.admin.proposals.joining import catch_up

    try:
        catch_up(path)
    except KeyquorumError as error:
        logging.getLogger("keyquorum").warning("could not exchange rosters with the board: %s", error.message)


class _Board:
    """Asks the board for a newer roster. Calls that come together share one question."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._asked_at = -_BOARD_SECONDS

    def __call__(self) -> None:
        with _asking_board:
            if time.monotonic() - self._asked_at >= _BOARD_SECONDS:
                _ask_board(self._path)
                self._asked_at = time.monotonic()


def connect(
    profile: str | os.PathLike[str] | Profile | None = None,
    *,
    passphrase: PassphraseSource = None,
    confirm_grace: Duration = CONFIRM_GRACE,
    reason: str | None = None,
) -> AsyncClient:
    """Create a client for the cluster that the profile describes. Use it in an ``async with`` block.

    ``profile`` is a path, or the NAME in ``~/.config/keyquorum/NAME/profile.toml``. It defaults to the environment
    variable ``KEYQUORUM_PROFILE``, and then to ``~/.config/keyquorum/profile.toml``. A profile from ``keyquorum join``
    first fetches the newest roster, which blocks for up to three seconds. An operator's profile also uploads its roster
    if the board lacks it.

    ``passphrase`` unlocks the key files. Pass a string, or a function that takes the path of a key file and returns its
    passphrase. If it is ``None``, the client uses the environment variable ``KEYQUORUM_PASSPHRASE``, or else the key
    files that ``keyquorum unlock`` has unlocked.

    ``confirm_grace`` is how many seconds the client waits for further answers when it has enough to use a new key, but
    too few to confirm it.

    If you give a ``reason``, which defaults to ``KEYQUORUM_REASON``, a call that lacks approvals requests them and
    waits. Jobs and services then have public manifests, so that approvers can read them.

    Raises the errors of :func:`keyquorum.load_profile`.
    """
    return AsyncClient(
        present_profile(profile),
        passphrase=passphrase,
        confirm_grace=seconds(confirm_grace, "confirm_grace"),
        reason=reason,
    )
