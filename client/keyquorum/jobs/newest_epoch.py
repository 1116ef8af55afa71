"""Asks the custodians for a key's newest epoch while a small job is handed in (docs/adr/0075-small-jobs.md).

The job begins under the epoch that was the newest last time, or in a new client under the one that the coordinator
names. Its manifest and the release of its key need no secrecy. The job's files do, so they are encrypted only after a
quorum has confirmed the epoch. Otherwise the job begins again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.keys import KeyRecord, KeyStates, fetch_key
from keyquorum.cluster.session import Session
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import ignored, to_verify

EARLY_BYTES = 1 << 20
"""The largest folder whose job may begin early. If the epoch is not confirmed, the folder is read a second time."""
_NOT_NEWEST = "its epoch was not confirmed as the newest"
_CANCEL_SECONDS = 5.0
_LAST_CALL_SECONDS = 5.0


class OutdatedError(Exception):
    """A submit must begin again: the custodians or the newest epoch have changed, or a shared part is gone."""

    def __init__(self, error: StateError) -> None:
        super().__init__(error)
        self.error = error


class NewestEpoch:
    """The question of one submit, which is sent at once. Only with ``early``, work begins before its answer."""

    def __init__(self, session: Session, connection: ClientConnection, key_id: str, *, early: bool) -> None:
        self._session, self._connection = session, connection
        self._roster = session.profile.roster
        self._assumed = session.last_newest(key_id) if early else None
        self._job = ""
        self._claimed: KeyRecord | None = None
        """In a new client, the epoch that the coordinator calls the newest."""
        self._has_claim = asyncio.Event()
        is_first = early and self._assumed is None
        self._answer = asyncio.create_task(
            self._look_up(key_id) if is_first else session.for_new_job(connection, key_id)
        )
        self._answer.add_done_callback(lambda _: self._has_claim.set())
        self._answer.add_done_callback(lambda done: done.cancelled() or done.exception())

    def close(self) -> None:
        """Stop asking."""
        self._answer.cancel()

    async def _look_up(self, key_id: str) -> KeyRecord:
        self._claimed = to_verify(await fetch_key(self._connection, self._session.profile, key_id))
        self._has_claim.set()
        return await self._session.newest(self._connection, key_id, claimed=self._claimed)

    async def at_hand(self, coordinators_roster: str) -> None:
        """Wait until there is an epoch to begin with. Raises the errors of :meth:`Session.for_new_job`.

        ``coordinators_roster`` is the digest of the roster that the coordinator says it has."""
        if self._assumed is not None:
            return
        await self._has_claim.wait()
        # A profile with an older roster follows the custodians first, because its job would only be cancelled.
        if not self._answer.done() and coordinators_roster == self._roster.digest and self._is_likely(self._claimed):
            self._assumed = self._claimed
        else:
            await self._answer

    def _is_likely(self, claimed: KeyRecord | None) -> bool:
        profile = self._session.profile
        if claimed is None or claimed.state != "active" or profile.has_ended(claimed.key_id, claimed.epoch):
            return False
        return KeyStates(profile).may_be_presumed(claimed)

    async def use[T](self, submit: Callable[[KeyRecord], Awaitable[T]]) -> T:
        """Call ``submit``, and once more if its epoch was not the newest. It must call :meth:`require_confirmed`."""
        if (assumed := self._assumed) is not None:
            limit = asyncio.timeout(None)
            try:
                async with limit:
                    watching = asyncio.create_task(self._end_if_unconfirmed(limit, assumed))
                    try:
                        return await submit(assumed)
                    finally:
                        watching.cancel()
            except TimeoutError:
                if not limit.expired():
                    raise
            except KeyquorumError as error:
                if self._assumed is None:
                    raise
                # With KEY_STATE, the coordinator has taken no job. It has no say about the epoch, so ask again.
                if await self._is_confirmed(assumed) and error.reason is not Reason.KEY_STATE:
                    raise
            self._assumed = None
            await self.cancel_job(_NOT_NEWEST)
        return await submit(await self._answer)

    def note_job(self, job_id: str) -> bool:
        """Call this before the job is handed in. Returns whether its epoch is only assumed."""
        self._job = job_id
        return self._assumed is not None

    async def require_confirmed(self) -> None:
        """Wait for the custodians. Raises an error for :meth:`use` unless the job's epoch is the newest."""
        if self._assumed is not None and not await self._is_confirmed(self._assumed):
            raise StateError(Reason.EPOCH, "the custodians do not confirm the epoch under which the job has begun")
        self._assumed = None

    async def require_usable(self, record: KeyRecord) -> None:
        """Raises as :meth:`Session.check_usable`, or cancels the job and raises :class:`OutdatedError`."""
        await self._session.check_usable(record)
        if self._assumed is not None:  # the job gets no files before it has been confirmed, and checked here again
            return
        try:
            await self._session.require_unchanged(self._roster, record.key_id, record.epoch)
        except StateError as error:
            await self.cancel_job(_NOT_NEWEST)
            raise OutdatedError(error) from None

    async def _end_if_unconfirmed(self, limit: asyncio.Timeout, assumed: KeyRecord) -> None:
        """A job that cannot go on must not wait for a coordinator that is full. It may finish a call, so that it can
        be cancelled."""
        if not await self._is_confirmed(assumed):
            limit.reschedule(asyncio.get_running_loop().time() + _LAST_CALL_SECONDS)

    async def _is_confirmed(self, assumed: KeyRecord) -> bool:
        try:
            newest = await asyncio.shield(self._answer)
        except KeyquorumError:
            return False
        # With a newer roster, other custodians' answers count.
        same_roster = self._session.profile.roster.digest == self._roster.digest
        return same_roster and (newest.certificate_sha256, newest.state) == (assumed.certificate_sha256, "active")

    def keep_job(self) -> None:
        """From now on, :meth:`cancel_job` leaves the job alone."""
        self._job = ""

    async def cancel_job(self, why: str) -> None:
        """Cancel the job that was handed in, if the coordinator answers at once."""
        job, self._job = self._job, ""
        if job:
            request = pb.CancelJobRequest(job_id=job, why=why)
            with suppress(KeyquorumError):  # without an opening, the job never runs, and soon expires
                ignored(await self._connection.once(self._connection.jobs.Cancel, request, timeout=_CANCEL_SECONDS))
