"""A connection to the coordinator over mTLS that survives its restarts and raises typed errors.

Every call of this library can be repeated safely: submissions, commits and uploads are identified by the job's digest,
ceremonies by their id. So a call is repeated if the connection fails, and if the coordinator says that it is stopping,
busy or not ready. While the coordinator is offline, the profile is read again, because it may name a replacement.

Every answer is :class:`UnverifiedValue`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, MutableMapping, Sequence
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from functools import cached_property
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import grpc
import grpc.aio

from keyquorum.cluster.profile import Profile, load_profile
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_protos.v1 import certificates_pb2_grpc as certificates_rpc
from keyquorum_protos.v1 import coordinator_pb2_grpc as rpc
from keyquorum_protos.v1 import drills_pb2_grpc as drills_rpc
from keyquorum_protos.v1 import sealing_pb2_grpc as sealing_rpc
from keyquorum_runtime.caller.connection import CoordinatorConnection
from keyquorum_runtime.caller.other_coordinators import places_of
from keyquorum_runtime.rpc.errors import busy
from keyquorum_runtime.rpc.retry import BROKEN, Backoff, may_pass
from keyquorum_runtime.rpc.turning_away import turned_away
from keyquorum_runtime.rpc.unverified import UnverifiedValue
from keyquorum_runtime.tls.caller_tls import CallerTls
from keyquorum_runtime.tls.connections import dns_name
from keyquorum_runtime.tls.tls_files import TlsFiles

if TYPE_CHECKING:
    from keyquorum.cluster.workloads.workload import WorkloadIdentity
    from keyquorum_core.changes.topics import Topic

WaitForApprovals = Callable[[str, bytes, Sequence[str]], AsyncIterator[bool]]
"""Gets a job's id, its key request if it is one, and the people to ask. Yields whenever one more has approved."""

FIRST_CONTACT_SECONDS = 5.0  # short, so that a wrong address or certificate is reported soon
PATIENCE_SECONDS = 60.0  # a coordinator that has answered before is probably being restarted
_STARTING_SECONDS = 15.0  # a coordinator that is back needs a moment to reach the custodians
_LOOK_SECONDS = 2.0  # between two readings of the profile
_STOPPING = "the coordinator is stopping"  # the same words in every release

_LOG = logging.getLogger("keyquorum")
_until: ContextVar[float | None] = ContextVar("until", default=None)
_connected_process = 0


def check_process() -> None:
    """Raise :class:`StateError` (``STATE``) in the fork of a process that had connected.

    A fork does not have gRPC's threads, so calls would hang, also those of a new client.
    """
    if _connected_process not in (0, os.getpid()):
        raise StateError(
            Reason.STATE,
            "this process was forked after its parent had called the coordinator, and gRPC does not work in it",
            next_step='Start processes with multiprocessing.get_context("spawn"), use threads, or fork before the '
            "first call.",
        )


class ChangeTurns:
    """Lets one call at a time change a topic, because the ledger would reject all but one of simultaneous changes."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self.finished = 0
        """How many calls have had their turn."""

    async def __aenter__(self) -> None:
        await self._lock.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.finished += 1
        self._lock.release()


class _Patience(Backoff):
    """A backoff that gives up early if the coordinator has never answered."""

    def __init__(self, seconds: float, until: float | None, reached: Callable[[], bool]) -> None:
        super().__init__(seconds, until=until)
        self._reached = reached

    def _end(self) -> float:
        return super()._end() if self._reached() else self._deadline - max(0.0, self._seconds - FIRST_CONTACT_SECONDS)


def _place(profile: Profile) -> tuple[str, list[bytes], str]:
    """The coordinator's address, its certificates, and its name in them."""
    name = dns_name(profile.cluster, "coordinator", profile.coordinator_name)
    return profile.coordinator, [pem.encode() for pem in profile.roster.coordinator_tls], name


class ClientConnection(CoordinatorConnection):
    """gRPC stubs on one channel. The coordinator must have the TLS certificate that the roster pins.

    The caller's certificate in ``files`` is renewed in the last third of its lifetime. Raises :class:`RefusedError`
    (``EXPIRED``, ``NOT_YET_VALID``) if that certificate or the coordinator's is not valid now.
    """

    def __init__(
        self,
        profile: Profile,
        files: TlsFiles,
        *,
        patience: float = PATIENCE_SECONDS,
        clock: Callable[[], float] = time.time,
    ) -> None:
        global _connected_process
        check_process()
        _connected_process = os.getpid()
        self._profile = self._shared = profile  # the first is replaced if the coordinator moves
        self._patience = patience
        self.changing: MutableMapping[Topic, ChangeTurns] = WeakValueDictionary()
        """The topics that calls on this connection are changing."""
        self.approvals: WaitForApprovals | None = None
        self._reached = False
        self._away = False
        self._broke = self._looked = -math.inf
        tls = CallerTls(
            files,
            *_place(profile),
            peer=self._peer,
            remedy="Ask an operator for the newest roster, then run `keyquorum roster follow`.",
            others=places_of(profile.cluster, profile.other_coordinators),
            clock=clock,
        )
        super().__init__(tls)
        channel = self.channel
        self._workload: WorkloadIdentity | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._logging_in = asyncio.Lock()
        self.clock = clock
        if profile.owner is not None and profile.owner.actor and files is profile.owner.tls:
            from keyquorum_runtime.rpc.guard import ACTS_FOR_KEY

            self._workload = profile.owner.workload
            channel.metadata = ((ACTS_FOR_KEY, profile.owner.name),)
        self.cluster = rpc.ClusterStub(channel)
        self.keys = rpc.KeysStub(channel)
        self.revocations = rpc.RevocationsStub(channel)
        self.certificates = certificates_rpc.CertificatesStub(channel)
        self.jobs = rpc.JobsStub(channel)

    @cached_property
    def sealing(self) -> sealing_rpc.SealingAsyncStub:
        return sealing_rpc.SealingStub(self.channel)

    @cached_property
    def drills(self) -> drills_rpc.DrillsAsyncStub:
        return drills_rpc.DrillsStub(self.channel)

    @property
    def _peer(self) -> str:
        return f"coordinator {self._profile.coordinator_name} at {self._profile.coordinator}"

    async def close(self) -> None:
        if _connected_process == os.getpid():
            if self._renewing is not None:
                self._renewing.cancel()
                await asyncio.gather(self._renewing, return_exceptions=True)
            await super().close()

    async def ready(self, *, patient: bool = True) -> None:
        """Precedes every call. Raises the error of :meth:`Roster.require_migrated`.

        A workload gets a token and logs in, unless it has done so. It then renews both in the background."""
        self._shared.roster.require_migrated()
        await self.log_in_workload(patient=patient)

    async def log_in_workload(self, *, patient: bool) -> None:
        """The part of :meth:`ready` that any roster permits."""
        if (workload := self._workload) is None:
            return
        if not workload.is_usable(self._shared.roster, self.clock()):
            async with self._logging_in:
                backoff = self.backoff()
                while not workload.is_usable(self._shared.roster, self.clock()):
                    try:
                        await self._log_in(workload)
                        break
                    except UnavailableError as error:
                        if not (patient and may_pass(error) and await backoff.wait()):
                            raise
        if self._renewing is None or self._renewing.done():
            self._renewing = asyncio.create_task(self._keep_logged_in(workload))

    async def _log_in(self, workload: WorkloadIdentity) -> None:
        await workload.renew(self._shared.roster, *_place(self._profile)[1:], self.clock)

    async def _keep_logged_in(self, workload: WorkloadIdentity) -> None:
        """Transfers and waiting calls outlast a token."""
        while True:
            await asyncio.sleep(max(1.0, workload.seconds_until_due(self.clock())))
            try:
                if not workload.seconds_until_due(self.clock()):
                    await self._log_in(workload)
            except KeyquorumError as error:
                _LOG.warning("the workload's token was not renewed: %s", error)
                if not workload.is_usable(self._shared.roster, self.clock()):  # the next call tries again
                    return

    async def stream[Request, Response](
        self,
        method: grpc.aio.UnaryStreamMultiCallable[Request, Response],
        request: Request,
        *,
        timeout: float | None = None,
    ) -> AsyncGenerator[UnverifiedValue[Response]]:
        await self.ready()
        async with aclosing(super().stream(method, request, timeout=timeout)) as responses:
            async for response in responses:
                yield response

    @staticmethod
    @contextmanager
    def waiting(until: float) -> Iterator[None]:
        """Within the block, calls wait until this unix time for a coordinator that is away, busy or without storage."""
        before = _until.set(until)
        try:
            yield
        finally:
            _until.reset(before)

    @property
    def until(self) -> float:
        """The time given to :meth:`waiting`. 0 outside its block."""
        return _until.get() or 0.0

    def backoff(self, *, until: float | None = None) -> Backoff:
        """The pauses between the attempts of one call: for a minute, and beyond that ``until`` a unix time."""
        check_process()
        return _Patience(self._patience, until or _until.get(), lambda: self._reached)

    def expect(self) -> None:
        """Wait for the coordinator as if it had answered before. This is for callers that set a time limit."""
        self._reached = True

    @property
    def starting(self) -> bool:
        """Whether the coordinator was away a moment ago."""
        return time.monotonic() - self._broke < _STARTING_SECONDS

    def reached(self) -> None:
        """Note that the coordinator has answered. From now on, calls wait longer for it."""
        self._reached, self._away = True, False
        super().reached()

    def transient(self, error: grpc.aio.AioRpcError) -> bool:
        """Whether to repeat the call, because the coordinator is offline, stopping, starting, busy or not ready."""
        meant = self.error(error)
        passing = _until.get() is not None and may_pass(meant)
        if self.decided(error) and not meant.message.startswith(_STOPPING):
            early = self.starting and meant.reason in (Reason.UNAVAILABLE, Reason.NO_QUORUM)
            lasting = meant.reason is Reason.UNAVAILABLE  # custodians are missing
            return early or meant.retry_after > 0 or bool(turned_away(error)) or (passing and not lasting)
        if not (error.code() in BROKEN or busy(error) or passing):
            return False
        if self._reached and not self._away:
            _LOG.info("%s is offline; waiting for it", self._peer)
        self._away, self._broke = True, time.monotonic()
        self._follow_profile()
        others = places_of(self._profile.cluster, self._profile.other_coordinators)
        self._tls.move(*_place(self._profile), peer=self._peer, others=others)  # the profile also follows rosters
        return self._tls.expired() is None

    def _follow_profile(self) -> None:
        """Use the profile's file, if it names another coordinator of the same cluster by now."""
        known = self._profile
        if known.path is None or time.monotonic() - self._looked < _LOOK_SECONDS:
            return
        self._looked = time.monotonic()
        try:
            found = load_profile(known.path)
        except KeyquorumError:  # it may be half written
            return
        same = found.cluster == known.cluster and found.roster.version >= known.roster.version
        if same and (_place(found), found.other_coordinators) != (_place(known), known.other_coordinators):
            self._profile = found

    async def unary[Request, Response](
        self,
        method: grpc.aio.UnaryUnaryMultiCallable[Request, Response],
        request: Request,
        *,
        timeout: float = 30.0,
        patient: bool = True,
        waits: Callable[[KeyquorumError], None] = lambda error: None,
    ) -> UnverifiedValue[Response]:
        """Make a call, and repeat it while the connection fails. Raises a typed error.

        Unless ``patient``, the call is made once and takes at most :data:`FIRST_CONTACT_SECONDS`. ``waits`` gets the
        reason for each repetition.
        """
        await self.ready(patient=patient)
        if patient:
            return await super().unary(method, request, timeout=timeout, waits=waits)
        check_process()
        return await self.once(method, request, timeout=min(timeout, FIRST_CONTACT_SECONDS))
