"""A caller's channel to a coordinator: leaves one that cannot serve, explains failures, and renews the certificate.

Owners, operators and workers use it. The coordinator renews a certificate for anyone who can still connect with it
(``certificates.proto``). The private key does not change, so one file is replaced, and several processes can share it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_protos.v1 import certificates_pb2 as pb
from keyquorum_protos.v1.certificates_pb2_grpc import CertificatesStub
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.tls.channels import Connect, FollowingChannel
from keyquorum_runtime.tls.connections import OWN_CONNECTION, QUICK_PINGS, connector
from keyquorum_runtime.tls.coordinator_choice import CoordinatorChoice, CoordinatorPlace
from keyquorum_runtime.tls.dialing import name_proxy
from keyquorum_runtime.tls.expiry import expired_peer, own_expiry
from keyquorum_runtime.tls.pairs import DAY, dates_of
from keyquorum_runtime.tls.tls_files import TlsFiles, TlsInMemory

if TYPE_CHECKING:
    from keyquorum_protos.v1.certificates_pb2_grpc import CertificatesAsyncStub

_ASK_AGAIN_SECONDS: Final = 3600.0
_PATIENCE_SECONDS: Final = 10.0
_RECENT_SECONDS: Final = 1.0
_TASK: Final = "renewal of a TLS certificate"


async def renewals_ended() -> None:
    """Wait for the renewals in this event loop. Call it before you cancel all tasks, or short commands never renew."""
    await asyncio.gather(*(each for each in asyncio.all_tasks() if each.get_name() == _TASK), return_exceptions=True)


class CallerTls:
    """The certificate in ``files``, and a channel to the coordinator at ``address`` that uses it.

    ``peer`` names the coordinator in errors, ``roots`` are its certificates in the roster, ``server_name`` is its DNS
    name in them, and ``remedy`` says how to get a newer roster. ``report`` gets a sentence about each renewal. The
    channel goes to the ``others`` if that coordinator fails. Raises the error of :meth:`expired`.
    """

    def __init__(
        self,
        files: TlsFiles,
        address: str,
        roots: Sequence[bytes],
        server_name: str,
        *,
        peer: str,
        remedy: str,
        others: Sequence[CoordinatorPlace] = (),
        clock: Callable[[], float] = time.time,
        report: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._files = files
        self._choice = CoordinatorChoice([CoordinatorPlace(address, server_name), *others])
        self._connection = 0
        self._moved_at = self._answered_at = self._turned_away_at = -math.inf
        self._pings: tuple[tuple[str, int], ...] = QUICK_PINGS
        self._peer = peer
        self._roots = tuple(roots)
        self._remedy = remedy
        self._clock = clock
        self._report = report
        self._asked = float("-inf")
        self._renewing: asyncio.Task[None] | None = None
        if (expired := self.expired()) is not None:
            raise expired
        self.channel = FollowingChannel(self._connector(), files, self._roots)
        self._stub: CertificatesAsyncStub = CertificatesStub(self.channel)

    @property
    def address(self) -> str:
        """Where new calls go."""
        return self._choice.present.address

    def move(
        self,
        address: str,
        roots: Sequence[bytes],
        server_name: str,
        *,
        peer: str,
        others: Sequence[CoordinatorPlace] = (),
    ) -> None:
        """Make new calls to this coordinator, with these certificates. The connection stays if nothing differs."""
        choice = CoordinatorChoice([CoordinatorPlace(address, server_name), *others])
        if (choice.places, tuple(roots)) != (self._choice.places, self._roots):
            self._choice, self._roots, self._peer = choice, tuple(roots), peer
            self._reconnect()

    def not_ready(self, connection: str) -> None:
        """The coordinator has turned away a call of this :attr:`leavable` connection. Repeating this is harmless."""
        if connection == self.leavable and not self.channel.closed:
            self._turned_away_at = time.monotonic()
            if self._choice.not_ready():
                self._reconnect(*OWN_CONNECTION)

    def unreached(self, error: grpc.aio.AioRpcError) -> None:
        """A call has failed on the way. Make new calls elsewhere if that may help. Repeating this is harmless."""
        if self.channel.closed:
            return
        if "too many pings" in (error.details() or "").lower().replace("_", " "):
            if self._pings:  # a coordinator of release 0.5 accepts one ping in ten seconds
                self._pings = ()
                self._reconnect()
        elif error.code() is grpc.StatusCode.UNAVAILABLE and self._is_broken() and self._choice.unreachable():
            self._reconnect(*OWN_CONNECTION)

    @property
    def leavable(self) -> str:
        """The number of the present connection, or an empty string while the caller wants to stay there."""
        return str(self._connection) if self._choice.may_leave else ""

    @property
    def is_searching(self) -> bool:
        """Whether a coordinator has turned the caller away a moment ago."""
        return time.monotonic() - self._turned_away_at < _RECENT_SECONDS

    def _is_broken(self) -> bool:
        """Whether a failure concerns the present connection, and not an earlier one or another channel."""
        if len(self._choice.places) == 1:  # gRPC connects to it again
            return False
        is_recent = time.monotonic() - max(self._moved_at, self._answered_at) < _RECENT_SECONDS
        return not is_recent or self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def _connector(self, *options: tuple[str, int | str]) -> Connect:
        return connector(*self._choice.present, *self._pings, *options)

    def _reconnect(self, *options: tuple[str, int | str]) -> None:
        self._connection += 1
        self._moved_at = time.monotonic()
        self.channel.move(self._connector(*options), self._roots)

    def own_channel(self) -> FollowingChannel:
        """Another channel, with a new connection. The caller closes it.

        It outlasts a short stall, because an executor's running call is lost with its connection."""
        made = FollowingChannel(connector(*self._choice.present, *OWN_CONNECTION), self._files, self._roots)
        made.metadata = self.channel.metadata
        return made

    def expired(self) -> KeyquorumError | None:
        """Why no connection is possible: the caller's certificate or all of the coordinator's are not valid now."""
        now = int(self._clock())
        try:
            if not isinstance(self._files, TlsInMemory):
                own_expiry(self._files).check(now)
        except RefusedError as error:
            return error
        return expired_peer(self._roots, f"the TLS certificate of {self._peer} in the roster", self._remedy, now)

    def explain(self, error: KeyquorumError) -> KeyquorumError:
        """The reason for a failed connection if it is an expired certificate. Otherwise ``error``."""
        unreached = isinstance(error, UnavailableError) and error.reason in (Reason.UNAVAILABLE, Reason.TIMEOUT)
        if unreached and len(self._choice.places) > 1:
            error.details["coordinators"] = ", ".join(place.address for place in self._choice.places)
        return (self.expired() if unreached else None) or error

    def name_proxy(self, error: KeyquorumError) -> KeyquorumError:
        """Add the proxy to the error of a call that failed on the way."""
        return name_proxy(error, self.address)

    def reached(self) -> None:
        """After a successful call: renew the certificate in the background if it is in the last third of its life."""
        self._answered_at = time.monotonic()
        if self._answered_at - self._asked < _ASK_AGAIN_SECONDS or self._renewing is not None:
            return
        self._asked = time.monotonic()
        if isinstance(self._files, TlsInMemory):
            return
        begins, ends = dates_of(self._files.certificate)
        if self._clock() >= ends - (ends - begins) // 3:
            self._renewing = asyncio.create_task(self._renew(), name=_TASK)
            self._renewing.add_done_callback(self._ended)

    async def close(self) -> None:
        """Close the channel, after a renewal that is running, so that a short command can renew, too."""
        if self._renewing is not None:
            with contextlib.suppress(Exception):
                await self._renewing
        await self.channel.close()

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._renewing = None
        if not task.cancelled() and task.exception() is not None:
            self._report(f"the TLS certificate could not be renewed: {type(task.exception()).__name__}")

    async def _renew(self) -> None:
        old = self._files.certificate
        try:
            answer = await self._stub.Renew(pb.RenewCertificateRequest(), timeout=_PATIENCE_SECONDS)
        except grpc.aio.AioRpcError as error:
            self._report(f"{self._peer} did not renew the TLS certificate: {error.details()}")
            return
        new = answer.certificate
        try:
            if fault := _fault(old, new, int(self._clock())):
                name = self._files.path.name
                self._report(f"{self._peer} returned a certificate that does not replace {name}: it {fault}")
                return
            self._files.replace(new)
            replace_file(self._files.path.resolve(), new)
        except KeyquorumError as error:
            self._report(f"the renewed TLS certificate could not be saved: {error.message}")
        else:
            self._report(f"renewed the TLS certificate {self._files.path.name}")


def _fault(old: bytes, new: bytes, now: int) -> str:
    """Why ``new`` must not overwrite the caller's only certificate. Raises :class:`MalformedError`."""
    from keyquorum_runtime.tls.certificates import LONGEST_DAYS, is_authority, is_single, same_names

    begins, ends = dates_of(new)
    # The profile could not be loaded again, also for commands that need no coordinator.
    if not is_single(new):
        return "is not one certificate of a usual size"
    if not same_names(old, new):
        return "has another name"
    # The caller would take it for its own authority, and present certificates that no coordinator accepts.
    if is_authority(new):
        return "is an authority"
    # The caller would lose the time that the old one has left.
    if not begins <= now < ends or ends <= dates_of(old)[1]:
        return "is not valid now, or does not expire later"
    # The caller would never ask again, and a stolen key would stay useful.
    if ends - begins > (LONGEST_DAYS + 1) * DAY:
        return "is valid for too long"
    return ""
