"""Asks all custodians at the same time, and yields their answers as they arrive.

Answers are counted but not verified: only the recipient can verify them. The count allows an early error, with the
reasons of all custodians, when there can be no quorum. This module can be used as a library:
``async with Fanout(roster, tls) as fanout: async for event in fanout.release(request)``.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from types import TracebackType
from typing import NamedTuple, Protocol, Self

import grpc.aio

from keyquorum_coordinator.custodians.accepted_certificates import AcceptedCertificates
from keyquorum_coordinator.custodians.circuit_breaker import CircuitState
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.tunnels import Tunnels
from keyquorum_coordinator.pacing import CEREMONIES, Pacer
from keyquorum_core.errors import RETRY_AFTER, KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.quorum import Quorum
from keyquorum_core.refusal_causes import by_custodian
from keyquorum_core.release.answers import in_words, next_step
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.times import duration
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime import tracing
from keyquorum_runtime.rpc.errors import from_status, to_status
from keyquorum_runtime.rpc.fencing import CoordinatorClaim, FencingTerm
from keyquorum_runtime.tls.channels import FollowingChannel
from keyquorum_runtime.tls.connections import open_channel
from keyquorum_runtime.tls.pairs import TlsSource, dns_name

Again = Callable[[str, int], Awaitable[bytes]]
"""(custodian, number of ledger leaves that it has seen) → a new request for this custodian."""

_PATIENCE = 3.0  # seconds that a caller waits for a custodian to be reached
HOLD = 0.05
"""Seconds after which a caller that still waits for the fastest quorum gets the other custodians asked, too."""
_MARGIN = 0.005
"""Seconds by which a custodian must be faster to replace one of the fastest quorum: it first gets its held requests."""


class Arrival(NamedTuple):
    """One custodian's answer. If a custodian could not be asked or did not answer, this is a refusal with the reason.

    ``window_statement`` is the DSSE envelope of the share's window. It is empty for a refusal.
    """

    custodian: str
    answer: pb.ReleaseAnswer
    window_statement: bytes
    followed: bool = False
    """Whether the next arrival is already there, and may share a message with this one."""


Late = Callable[[Arrival], None]


class DeferredCalls(Protocol):
    """Asks custodians later: at once after ``hurry``, and in a moment after ``soon``."""

    def hurry(self, custodian: str) -> None: ...
    def soon(self, custodian: str) -> None: ...


class Rest(NamedTuple):
    """The ``custodians`` that a release does not ask itself, because its caller needs no more than a quorum.

    ``holder`` is told to hurry as soon as one custodian fails or refuses, or after :data:`HOLD` seconds. ``late`` gets
    the answers that come after the release was closed."""

    custodians: Collection[str]
    holder: DeferredCalls
    late: Late


class Release:
    """An asynchronous iterator over one :class:`Arrival` per custodian. Close it at the end, or use ``async with``."""

    def __init__(
        self,
        fanout: Fanout,
        request_id: str,
        deadline: float,
        again: Again | None,
        quorum: Quorum,
        rest: Rest | None = None,
    ) -> None:
        self._rest = rest
        self.troubled = False
        """Whether a custodian has failed or refused. Only with ``rest``."""
        self._unheard: set[str] = set()
        self._again = again
        self._quorum = quorum
        self._fanout = fanout
        self._request_id = request_id
        self._arrived: deque[Arrival] = deque()
        self._outstanding: set[str] = set(fanout.links)
        self._wake: asyncio.Future[None] | None = None
        self._shares: set[str] = set()
        self._failures: dict[str, KeyquorumError] = {}
        self._refusals: dict[str, pb.ReleaseAnswer] = {}
        self.span: tracing.Span | None = None
        self._started = time.monotonic()
        self._quorum_after: float | None = None
        wait = deadline if rest is None else min(HOLD, deadline)
        self._timer = asyncio.get_running_loop().call_later(wait, self._waited, deadline, deadline - wait)

    def __aiter__(self) -> Release:
        return self

    async def __anext__(self) -> Arrival:
        """The next answer. :class:`StopAsyncIteration` when no more custodians can answer."""
        while not self._arrived:
            if not self._outstanding:
                raise StopAsyncIteration
            self._wake = asyncio.get_running_loop().create_future()
            await self._wake
        arrival = self._arrived.popleft()
        return arrival._replace(followed=True) if self._rest is not None and self._arrived else arrival

    async def __aenter__(self) -> Release:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop waiting for answers. Idempotent."""
        self._timer.cancel()
        if self._outstanding:
            for custodian in self._outstanding:
                if self._rest is None:
                    self._fanout.links[custodian].release(self._request_id)
                else:
                    self._rest.holder.soon(custodian)
            self._unheard, self._outstanding = self._outstanding, set()
            self._rouse()
        self._fanout.ended(self)

    def awaits(self, custodian: str) -> bool:
        """Whether the caller would still get this custodian's answer."""
        return custodian in self._outstanding

    @property
    def quorum_after(self) -> float | None:
        """Seconds from the request until there was a quorum of shares. None without a quorum."""
        return self._quorum_after

    @property
    def lacks_answers(self) -> bool:
        """Whether the custodians that have failed could have completed a quorum."""
        return self._quorum.is_qualified(self._shares | set(self._failures))

    def conclude(self) -> None:
        """Raise ``NO_QUORUM`` unless a quorum gave shares. The details have the other custodians' reasons.

        Raises :class:`UnavailableError` if the custodians that failed could complete a quorum: then it helps to try
        again. Raises :class:`RefusedError` if too many custodians refused.
        """
        if self._quorum_after is not None:
            return
        reasons = {name: f"{error.reason}: {error.message}" for name, error in self._failures.items()}
        errors = {name: from_status(answer.refusal) for name, answer in self._refusals.items()}
        reasons |= {name: in_words(error) for name, error in errors.items()}
        errors = self._failures | errors
        quorum = self._quorum
        kind = UnavailableError if self.lacks_answers else RefusedError
        named = by_custodian(reasons)
        raise kind(
            Reason.NO_QUORUM,
            f"no quorum released its shares; missing: {named}",
            expected=quorum.words(),
            actual=f"shares from {', '.join(sorted(self._shares)) or 'no custodian'}",
            next_step=next_step(quorum, errors, self._shares),
            details=dict(sorted(reasons.items())),
        )

    # -- called by links ----------------------------------------------------------------------------------------------

    def again(self, custodian: str, ledger_size: int) -> Awaitable[bytes] | None:
        return self._again(custodian, ledger_size) if self._again and custodian in self._outstanding else None

    def answered(self, custodian: str, answer: pb.ReleaseAnswer, window_statement: bytes) -> None:
        if custodian not in self._outstanding:
            if self._rest is not None and custodian in self._unheard:
                self._rest.late(Arrival(custodian, answer, window_statement))
            return
        if window_statement:
            self._shares.add(custodian)
            if self._quorum_after is None and self._quorum.is_qualified(self._shares):
                self._quorum_after = time.monotonic() - self._started
        else:
            self._refusals[custodian] = answer
        self._arrive(Arrival(custodian, answer, window_statement))

    def failed(self, custodian: str, error: KeyquorumError) -> None:
        if custodian not in self._outstanding:
            return
        self._failures[custodian] = error
        answer = pb.ReleaseAnswer(request_id=self._request_id, custodian=custodian)
        answer.refusal.CopyFrom(to_status(error))
        self._arrive(Arrival(custodian, answer, b""))

    def _arrive(self, arrival: Arrival) -> None:
        self._outstanding.discard(arrival.custodian)
        self._arrived.append(arrival)
        if self._rest is not None and not arrival.window_statement:
            self.troubled = True
            _hurry(self._rest)
        if self.span is not None:
            self.span.event("share" if arrival.window_statement else "no share", custodian=arrival.custodian)
        if not self._outstanding:
            self._timer.cancel()
            self._fanout.ended(self)
        self._rouse()

    def _rouse(self) -> None:
        wake = self._wake
        if wake is not None and not wake.done():
            wake.set_result(None)

    def _waited(self, deadline: float, left: float) -> None:
        """One timer first ends the holding, and then the release."""
        if self._rest is not None:
            _hurry(self._rest)
        if left > 0:
            self._timer = asyncio.get_running_loop().call_later(left, self._waited, deadline, 0.0)
            return
        for custodian in tuple(self._outstanding):
            self._fanout.links[custodian].release(self._request_id)
            self.failed(
                custodian, UnavailableError(Reason.TIMEOUT, f"{custodian} did not answer within {duration(deadline)}")
            )


def _hurry(rest: Rest) -> None:
    for custodian in rest.custodians:
        rest.holder.hurry(custodian)


class Fanout:
    """Connections to all custodians of a roster. ``tls`` is the coordinator's identity.

    A release takes at most ``deadline`` seconds. After ``hedge_at_least`` seconds without an answer, a request may be
    sent a second time. ``accepted`` has the custodians' certificates; by default, only the roster's. ``tunnels``
    reach the custodians without an open port; the coordinator's server starts and closes them."""

    def __init__(
        self,
        roster: Roster,
        tls: TlsSource,
        *,
        accepted: AcceptedCertificates | None = None,
        tunnels: Tunnels | None = None,
        deadline: float = 10.0,
        hedge_at_least: float = 0.1,
        max_releases: int = 256,
        clock: Callable[[], float] = time.time,
        on_latency: Callable[[str, float], None] = lambda custodian, seconds: None,
        claim: CoordinatorClaim | None = None,
    ) -> None:
        self.roster = roster
        self.claim = claim or CoordinatorClaim(FencingTerm(), "")
        """What each call says about this coordinator."""
        self._channels: list[FollowingChannel] = []
        self.quorum: Quorum = roster.quorum_of()
        self._deadline = deadline
        self._max_releases = max_releases
        self._running: set[Release] = set()
        self._beyond: list[str] = []
        self._traced = tracing.enabled("coordinator")
        self.ceremony_pacer = Pacer(CEREMONIES)
        self.clock_error: Callable[[], float] = lambda: 0.0
        """How many seconds the machine's clock is ahead of ``clock``."""
        self.accepted = accepted or AcceptedCertificates(roster)
        self.tunnels = tunnels or Tunnels(roster)

        def connect(custodian: RosterCustodian) -> grpc.aio.Channel:
            address = custodian.address if custodian.has_port else self.tunnels.target(custodian.id)
            roots, name = (
                partial(self.certificates_of, custodian.id),
                dns_name(roster.cluster, "custodian", custodian.id),
            )
            channel = open_channel(address, tls, roots, name, direct=not custodian.has_port)
            channel.metadata = self.claim.metadata()
            self._channels.append(channel)
            return channel

        self.links = {
            custodian.id: CustodianLink(
                custodian,
                roster.cluster,
                connect,
                deadline=deadline,
                hedge_at_least=hedge_at_least,
                clock=clock,
                on_latency=on_latency,
                absence=self.tunnels.absence,
            )
            for custodian in roster.custodians
        }
        # The request ids are made here. If callers chose them, two callers could choose the same one.
        self._prefix = secrets.token_hex(8)
        self._count = 0

    def enter_term(self, term: FencingTerm) -> None:
        """Make all further calls and requests in this term."""
        self.claim = CoordinatorClaim(term, self.claim.restore_id)
        for channel in self._channels:
            channel.metadata = self.claim.metadata()
        for link in self.links.values():
            link.renew_streams()

    def certificates_of(self, custodian: str) -> tuple[bytes, ...]:
        """The TLS certificates (PEM) that a custodian may use now."""
        return self.accepted.of(custodian, self._card(custodian))

    def _card(self, custodian: str) -> bytes:
        described = self.links[custodian].described
        return described.card if described is not None else b""

    def offers(self) -> list[bytes]:
        """The cards with new TLS certificates that custodians signed for the next roster."""
        cards = {name: self._card(name) for name in self.links}
        return [card for name, card in cards.items() if self.accepted.offered(name, card)]

    async def start(self) -> None:
        for link in self.links.values():
            link.start()

    async def close(self) -> None:
        """Close all connections. Running releases get a refusal for each custodian that has not answered."""
        await asyncio.gather(*(link.close() for link in self.links.values()))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def ready(self, timeout: float = 5.0) -> None:
        """Wait until there was one attempt to reach each custodian."""
        async with asyncio.timeout(timeout):
            for link in self.links.values():
                await link.first_probe.wait()

    def require_room(self) -> None:
        """Raises :class:`RefusedError` (``QUOTA``) if too many releases are running."""
        if len(self._running) >= self._max_releases:
            raise RefusedError(
                Reason.QUOTA,
                "too many releases at the same time",
                details={RETRY_AFTER: "1"},
                expected=f"at most {self._max_releases}",
                actual=len(self._running),
                next_step="Try again in a moment",
            )

    def release(
        self,
        request: pb.ReleaseRequest,
        updates: Mapping[str, bytes] | None = None,
        again: Again | None = None,
        quorum: Quorum | None = None,
        rest: Rest | None = None,
    ) -> Release:
        """Ask all custodians but ``rest``, fastest first. This sets the request id, which the answers repeat.

        ``updates`` has additional serialised fields of the request for each custodian. ``again`` makes a new request
        for a custodian that has seen a different size of the ledger. ``quorum`` is the epoch's own quorum rule; by
        default, the roster's is used. Raises as :meth:`require_room`.
        """
        self.require_room()
        self._count += 1
        request.request_id = request_id = f"{self._prefix}-{self._count}"
        data = request.SerializeToString()
        release = Release(self, request_id, self._deadline, again, quorum or self.quorum, rest)
        self._running.add(release)
        if self._traced:
            with contextlib.suppress(KeyquorumError):  # a request without a valid leaf names no job
                leaf = ReleaseEntry.parse(request.leaf)
                release.span = tracing.Span(
                    "coordinator", f"release to {leaf.recipient}", leaf.job_id, label=request_id
                )
        for link in self.ranked() if rest is None else self.links.values():  # a bare quorum needs all its members
            if rest is None or link.id not in rest.custodians:
                link.ask(request_id, data + (updates or {}).get(link.id, b""), release)
        return release

    def beyond(self, quorum: Quorum | None = None) -> list[str]:
        """The custodians that are not needed for the fastest quorum that is connected."""
        ranked = self.ranked()
        first: list[str] = []
        for place, link in enumerate(ranked, 1):
            if link.connected:
                first.append(link.id)
                if (quorum or self.quorum).is_qualified(first):
                    self._beyond = [each.id for each in ranked[place:]]
                    return self._beyond
        return []

    def ended(self, release: Release) -> None:
        self._running.discard(release)
        if release.span is not None:
            release.span.end(Reason.NO_QUORUM if release.quorum_after is None else None)

    @property
    def running(self) -> int:
        return len(self._running)

    def ranked(self) -> list[CustodianLink]:
        """All custodians by recent latency. Those whose circuit is not closed are last."""
        now = time.monotonic()
        return sorted(
            self.links.values(),
            key=lambda link: (
                link.circuit.state(now) is not CircuitState.CLOSED,
                link.latency.mean + (_MARGIN if link.id in self._beyond else 0),
            ),
        )

    async def probe_all(self) -> set[str]:
        """Get window statement and description from all custodians now. Returns the ids of those that answered."""
        return await self._probe(self.links.values())

    async def probe_some(self, names: Iterable[str]) -> set[str]:
        """As :meth:`probe_all`, for some custodians."""
        return await self._probe([self.links[name] for name in names])

    async def _probe(self, links: Iterable[CustodianLink]) -> set[str]:
        async def probe(link: CustodianLink) -> str:
            try:
                async with asyncio.timeout(_PATIENCE):
                    await link.probe()
            except (KeyquorumError, TimeoutError):
                return ""
            return link.id

        return set(await asyncio.gather(*(probe(link) for link in links))) - {""}

    async def windows(self) -> list[bytes]:
        """Current window statements, ordered by custodian id. Custodians that can't give one are left out."""
        stale = [link for link in self.links.values() if link.window_statement() is None]
        await self._probe(stale)
        statements = (self.links[name].window_statement() for name in sorted(self.links))
        return [statement for statement in statements if statement is not None]
