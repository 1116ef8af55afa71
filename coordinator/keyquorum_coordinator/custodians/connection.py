"""The coordinator's connection to one custodian: a release stream, a second one for hedging, and regular probes.

A request is serialised once for all custodians. Each stream has one writer task and one reader task, and the reader
gives each answer to the release with the same request id. A release starts no tasks or timers per custodian. Answers
are passed on without verification. Only window statements are verified, because recipients would drop all answers of a
custodian with an invalid one.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

import grpc
import grpc.aio

from keyquorum_coordinator.custodians.bounds import LATEST, clamp, is_possible
from keyquorum_coordinator.custodians.circuit_breaker import Circuit, CircuitState
from keyquorum_coordinator.custodians.latency import Latency
from keyquorum_coordinator.custodians.release_stream import StreamLane
from keyquorum_core.encoding.names import MAX_EPOCHS, MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError, failure
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.release.protocol import WINDOW_SECONDS, WindowStatement, open_window, window_in_words
from keyquorum_core.times import duration
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1.custodian_pb2_grpc import CeremoniesStub, CustodianStub
from keyquorum_protos.v1.drills_pb2_grpc import CanaryFaultsStub
from keyquorum_protos.v1.ledger_copies_pb2_grpc import LedgerCopiesStub
from keyquorum_protos.v1.restoration_pb2_grpc import RestorationStub
from keyquorum_runtime.rpc.errors import from_rpc_error, from_status
from keyquorum_runtime.rpc.fencing import TERM_DETAIL
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import end_tasks, outcome_of, set_within

if TYPE_CHECKING:
    from keyquorum_protos.v1.custodian_pb2_grpc import CeremoniesAsyncStub, CustodianAsyncStub
    from keyquorum_protos.v1.drills_pb2_grpc import CanaryFaultsAsyncStub
    from keyquorum_protos.v1.ledger_copies_pb2_grpc import LedgerCopiesAsyncStub
    from keyquorum_protos.v1.restoration_pb2_grpc import RestorationAsyncStub

_MAX_PENDING = 1024
_MAX_ANSWER = 60 << 20  # callers accept messages of 64 MiB, which also have a window statement and a leaf
_HEDGE_FACTOR = 3
_PROBE_TIMEOUT = 5.0
_POLL = 10.0
_FIRST_BACKOFF = 0.1
_LONGEST_BACKOFF = 2.0
_KEPT_WINDOWS = 4
_MAX_CONFLICTS = 3
_SIZE = re.compile(r"0|[1-9][0-9]{0,14}", re.ASCII)

_log = logger()


class Waiting(Protocol):
    """Waits for custodians' answers to a request. ``answered`` or ``failed`` is called once per custodian."""

    def answered(self, custodian: str, answer: pb.ReleaseAnswer, window_statement: bytes) -> None: ...
    def failed(self, custodian: str, error: KeyquorumError) -> None: ...
    def again(self, custodian: str, ledger_size: int) -> Awaitable[bytes] | None:
        """A new request for a custodian that has seen a different size of the ledger. None to give up."""


class _Pending:
    __slots__ = ("conflicts", "data", "hedged", "held", "lane", "sent_at", "waiting")

    def __init__(self, waiting: Waiting, data: bytes, sent_at: float) -> None:
        self.waiting: Waiting | None = waiting
        self.data = data
        self.sent_at = sent_at
        self.lane: StreamLane | None = None
        self.hedged = False
        self.held = False
        self.conflicts = 0


class CustodianLink:
    """The connection to one custodian. ``connect`` makes a channel to it. Call :meth:`start` and :meth:`close` in the
    event loop.

    If a request has no answer after ``hedge_at_least`` seconds, or after three times the 95th percentile of this
    custodian's recent latency if that is longer, it is sent again over a second stream. ``absence`` can give a
    better reason than gRPC why the custodian is not reached.
    """

    def __init__(
        self,
        custodian: RosterCustodian,
        cluster: str,
        connect: Callable[[RosterCustodian], grpc.aio.Channel],
        *,
        deadline: float,
        hedge_at_least: float,
        clock: Callable[[], float] = time.time,
        on_latency: Callable[[str, float], None] = lambda custodian, seconds: None,
        absence: Callable[[str], KeyquorumError | None] = lambda custodian: None,
    ) -> None:
        self.id = custodian.id
        self.jurisdiction = custodian.jurisdiction
        self.latency = Latency()
        self.circuit = Circuit()
        self.last_error: KeyquorumError | None = None
        self.clock_skew = 0.0
        self.keys: dict[tuple[str, int], str] = {}
        self.digests: dict[tuple[str, int], str] = {}
        """The digest of the certificate of each epoch in :attr:`keys`."""
        self.described: pb.DescribeResponse | None = None
        """The custodian's latest description. A sealed custodian only reports that it is sealed."""
        self.listed = pb.DescribeResponse()
        """Only ``keys`` and ``keys_digest``: :attr:`described` has no keys. It is the same object until they change."""
        self.described_at = 0.0
        self.ledger_size = 0
        """Number of ledger leaves that the custodian had seen at the last probe."""
        self.restored = False
        """Whether the custodian was restored from a backup and has not rejoined yet."""
        self.unheard: frozenset[str] = frozenset()
        """Custodians whose testimony was missing when this one rejoined after a restore."""
        self.held_at = 0.0
        """When the custodian last reported its epochs, in unix seconds. 0: never."""
        self.revocations: tuple[int, str] = (0, "")
        """Version and digest of the revocations that the custodian reports."""
        self.connections = 0
        """Number of streams so far. Requests sent over earlier streams may be lost."""
        self._group = 1
        self._custodian = custodian
        self._cluster = cluster
        self._connect = connect
        self._deadline = deadline
        self._hedge_at_least = hedge_at_least
        self._clock = clock
        self._on_latency = on_latency
        self._absence = absence
        self._pending: dict[str, _Pending] = {}
        self._windows: dict[int, bytes] = {}
        self._latest: WindowStatement | None = None
        self._primary: StreamLane | None = None
        self._second: StreamLane | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._channel: grpc.aio.Channel | None = None
        self._ceremonies: CeremoniesAsyncStub | None = None
        self._probing: asyncio.Task[None] | None = None
        self._heard = asyncio.Event()
        self.first_probe = asyncio.Event()
        self.first_stream = asyncio.Event()
        self.on_stream: Callable[[], None] = lambda: None
        """Called whenever a stream opens."""
        self.on_term: Callable[[str], object] = lambda term: None
        """Called with the fencing term for which the custodian has refused a request, NOT VERIFIED."""
        self.on_time: Callable[[str, float], None] = lambda custodian, now: None
        """Called after each probe with the custodian's id and its present time."""

    # -- life ---------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self._channel = self._connect(self._custodian)
        self._spawn(self._keep())
        self._spawn(self._poll())

    async def close(self) -> None:
        """Fail all pending requests and close the connection."""
        self._fail_all(UnavailableError(Reason.UNAVAILABLE, "the coordinator is stopping"), keep_circuit=True)
        if self._timer is not None:
            self._timer.cancel()
        await end_tasks(self._tasks)
        if self._channel is not None:
            await self._channel.close()

    def renew_streams(self) -> None:
        """Replace the streams with unused ones, which carry the present term, and do not count as active."""
        for lane in filter(None, (self._primary, self._second)):
            lane.end()

    def _spawn(self, work: Any) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, KeyquorumError):
            _log.error("custodian.internal_error", custodian=self.id, **failure(error))

    @property
    def connected(self) -> bool:
        return self._primary is not None

    def heard(self) -> None:
        """Note that the custodian has answered another call. Callers now count on it, so connect and try it at once."""
        if not self.connected:
            self.circuit.returned(time.monotonic())
            self._heard.set()

    def circuit_state(self) -> CircuitState:
        return self.circuit.state(time.monotonic())

    @property
    def channel(self) -> grpc.aio.Channel:
        if self._channel is None:
            raise UnavailableError(Reason.UNAVAILABLE, f"{self.id} is not connected")
        return self._channel

    @property
    def stub(self) -> CustodianAsyncStub:
        return CustodianStub(self.channel)

    @property
    def ceremonies(self) -> CeremoniesAsyncStub:
        self._ceremonies = self._ceremonies or CeremoniesStub(self.channel)  # each step of a ceremony needs it
        return self._ceremonies

    @property
    def canary(self) -> CanaryFaultsAsyncStub:
        return CanaryFaultsStub(self.channel)

    @property
    def restoration(self) -> RestorationAsyncStub:
        return RestorationStub(self.channel)

    @property
    def ledger_copies(self) -> LedgerCopiesAsyncStub:
        return LedgerCopiesStub(self.channel)

    # -- releases -----------------------------------------------------------------------------------------------------

    def ask(self, request_id: str, data: bytes, waiting: Waiting, *, held: bool = False) -> None:
        """Send a serialised ReleaseRequest. ``waiting`` gets the answer or the failure once, possibly before this
        returns. A ``held`` request comes with many others, so its time says nothing about the custodian."""
        now = time.monotonic()
        if not self.circuit.admit(now):
            waiting.failed(self.id, self._resting())
            return
        if len(self._pending) >= _MAX_PENDING:
            waiting.failed(
                self.id,
                UnavailableError(Reason.QUOTA, f"{self.id} has too many requests pending", expected=_MAX_PENDING),
            )
            return
        pending = _Pending(waiting, data, now)
        pending.held = held
        self._pending[request_id] = pending
        lane = self._primary
        if lane is not None:
            pending.lane = lane
            lane.send(data)
        # Without a stream, the request is sent or failed when the connection attempt ends.
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._hedge_after(), self._overdue)

    def release(self, request_id: str) -> None:
        """Forget the caller of a request. The answer is still awaited, for latency statistics only."""
        pending = self._pending.get(request_id)
        if pending is not None:
            pending.waiting = None

    def _answer(self, answer: pb.ReleaseAnswer) -> None:
        pending = self._pending.pop(answer.request_id, None)
        if pending is None:
            return  # the second answer to a hedged request, or one that came too late
        elapsed = time.monotonic() - pending.sent_at
        if not pending.held:
            self.latency.add(elapsed)
            self._on_latency(self.id, elapsed)
        self.circuit.succeeded()
        if answer.HasField("refusal") and (term := from_status(answer.refusal).details.get(TERM_DETAIL)):
            self.on_term(term)
        waiting = pending.waiting
        if waiting is None:
            return
        if answer.custodian != self.id or not answer.WhichOneof("outcome"):
            waiting.failed(
                self.id,
                RefusedError(
                    Reason.UNKNOWN_CUSTODIAN,
                    f"{self.id} answered under another name or without an outcome",
                    expected=self.id,
                    actual=answer.custodian[:64],
                ),
            )
            return
        # One lying custodian could make a message too large to send, and so end the caller's stream.
        if answer.ByteSize() > _MAX_ANSWER:
            waiting.failed(self.id, RefusedError(Reason.TOO_LARGE, f"the answer of {self.id} is too large"))
            return
        if not answer.HasField("share"):
            if not (answer.HasField("refusal") and self._conflicts(answer, pending, waiting)):
                waiting.answered(self.id, answer, b"")
            return
        # The coordinator stores these numbers with the release, and shows the window as a date.
        if answer.share.epoch > MAX_INTEGER or answer.share.window * WINDOW_SECONDS > LATEST:
            waiting.failed(self.id, RefusedError(Reason.TOO_LARGE, f"{self.id} named an impossible epoch or window"))
            return
        statement = self._windows.get(answer.share.window)
        if statement is not None:
            waiting.answered(self.id, answer, statement)
        else:
            self._spawn(self._answer_of_new_window(answer, waiting))

    def _conflicts(self, answer: pb.ReleaseAnswer, pending: _Pending, waiting: Waiting) -> bool:
        """Whether the custodian only refused because it has seen another part of the ledger. Then it is asked again."""
        size = _place_of(answer.refusal)
        anew = waiting.again(self.id, size) if size is not None and pending.conflicts < _MAX_CONFLICTS else None
        if anew is None:
            return False
        self._spawn(self._ask_again(answer, pending, anew))
        return True

    async def _ask_again(self, answer: pb.ReleaseAnswer, pending: _Pending, anew: Awaitable[bytes]) -> None:
        try:
            data = await anew
        except KeyquorumError as error:
            if pending.waiting is not None:
                pending.waiting.failed(self.id, error)
            return
        if pending.waiting is None:
            return
        again = _Pending(pending.waiting, data, time.monotonic())
        again.conflicts = pending.conflicts + 1
        self._pending[answer.request_id] = again
        if self._primary is not None:
            again.lane = self._primary
            self._primary.send(data)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._hedge_after(), self._overdue)

    async def _answer_of_new_window(self, answer: pb.ReleaseAnswer, waiting: Waiting) -> None:
        """Pass on an answer from a window whose statement is not known yet. Fetch the statement first, because the
        recipient needs it for verification."""
        statement = None
        for _ in range(2):  # the first call may join a probe that began before the window
            with contextlib.suppress(KeyquorumError):
                await self.probe()
            statement = self._windows.get(answer.share.window)
            if statement is not None:
                break
        if statement is None:
            waiting.failed(
                self.id,
                RefusedError(
                    Reason.STALE,
                    f"{self.id} answered in a window for which it gives no statement",
                    expected=window_in_words(self._latest.window) if self._latest else "a known window",
                    actual=window_in_words(answer.share.window),
                ),
            )
        else:
            waiting.answered(self.id, answer, statement)

    def _hedge_after(self) -> float:
        return min(max(self._hedge_at_least, _HEDGE_FACTOR * self.latency.p95), self._deadline)

    def _overdue(self) -> None:
        """Send overdue requests again over the second stream, and fail those past the deadline."""
        self._timer = None
        now = time.monotonic()
        hedge_after = self._hedge_after()
        next_due = hedge_after
        late: list[str] = []
        for request_id, pending in self._pending.items():  # oldest first
            age = now - pending.sent_at
            if age < hedge_after:
                next_due = hedge_after - age
                break
            if age >= self._deadline:
                late.append(request_id)
            elif not (pending.hedged or pending.held) and pending.lane is not None:
                pending.hedged = True
                self._second_lane().send(pending.data)
        for request_id in late:
            pending = self._pending.pop(request_id)
            self.circuit.failed(now)
            self.last_error = UnavailableError(
                Reason.TIMEOUT, f"{self.id} did not answer within {duration(self._deadline)}"
            )
            if pending.waiting is not None:
                pending.waiting.failed(self.id, self.last_error)
        if self._pending:
            self._timer = asyncio.get_running_loop().call_later(next_due, self._overdue)

    def _second_lane(self) -> StreamLane:
        if self._second is None and self._channel is not None:
            self._second = StreamLane(self._channel, self._answer, self._group)
            self._spawn(self._run_second(self._second))
        if self._second is None:
            raise UnavailableError(Reason.UNAVAILABLE, f"{self.id} is not connected")
        return self._second

    async def _run_second(self, lane: StreamLane) -> None:
        # If this stream breaks, the first stream's answer or the deadline still ends the requests sent over it.
        await lane.run(self.id)
        if self._second is lane:
            self._second = None

    # -- the connection -----------------------------------------------------------------------------------------------

    async def _keep(self) -> None:
        """Probe the custodian, run the stream until it breaks, and repeat."""
        backoff = Backoff(first=_FIRST_BACKOFF, longest=_LONGEST_BACKOFF)
        while True:
            try:
                await self.probe()
            except Exception as caught:
                error = caught if isinstance(caught, KeyquorumError) else _internal_error(self.id, caught)
                self.last_error = error
                self._fail_all(error)
                self._heard.clear()
                await set_within(self._heard, backoff.next_pause())
                continue
            if self._channel is None:
                return
            self.connections += 1
            lane = self._primary = StreamLane(self._channel, self._answer, self._group)
            self.first_stream.set()
            self.on_stream()
            now = time.monotonic()
            self.circuit.returned(now)
            for pending in self._pending.values():
                pending.sent_at = now  # the wait for a connection does not count for hedging and latency
                pending.lane = lane
                lane.send(pending.data)
            try:
                error = await lane.run(self.id)
            except Exception as caught:
                error = _internal_error(self.id, caught)
            self._primary = None
            self.last_error = error
            self._broken(lane, error)
            if time.monotonic() - lane.started < 1.0:
                await backoff.wait()
            else:
                backoff.reset()

    def _broken(self, lane: StreamLane, error: KeyquorumError) -> None:
        """Handle requests without an answer after their stream broke. They are sent again when the connection is back,
        but only once; otherwise they fail."""
        for request_id, pending in list(self._pending.items()):
            if pending.lane is lane:
                pending.lane = None
                if pending.hedged:
                    self._fail(request_id, error)
                else:
                    pending.hedged = True

    async def probe(self) -> None:
        """Get window statement and description now. Concurrent callers share one probe. Raises
        :class:`KeyquorumError`."""
        if self._probing is None or self._probing.done():
            self._probing = self._spawn(self._probe())
        await outcome_of(self._probing)

    async def _probe(self) -> None:
        stub = self.stub
        try:
            async with asyncio.timeout(_PROBE_TIMEOUT):
                asked = time.monotonic()
                request = pb.DescribeRequest(keys_digest=self.listed.keys_digest, with_busy_owners=True)
                described = await stub.Describe(request, timeout=_PROBE_TIMEOUT)
                self._take_keys(described)
                clamp(described)
                # The custodian reports whole seconds. Assume the middle of the second, and of the call.
                theirs = described.now + 0.5 + (time.monotonic() - asked) / 2
                self.on_time(self.id, theirs)
                now = self._clock()
                self.clock_skew = theirs - now if abs(theirs - now) >= 1 else 0.0
                self.described, self.described_at = described, now
                # This call is last because a sealed custodian has no windows, but does describe itself.
                window = await stub.GetWindow(pb.GetWindowRequest(), timeout=_PROBE_TIMEOUT)
        except grpc.aio.AioRpcError as error:
            raise self._absence(self.id) or from_rpc_error(error, self.id) from None
        except TimeoutError:
            raise UnavailableError(Reason.TIMEOUT, f"{self.id} did not answer in time") from None
        finally:
            self.first_probe.set()
        self.ledger_size = described.ledger_size
        self._group = described.release_group
        if not described.sealed:  # a sealed custodian does not know what it holds
            self.held_at = now
        self.restored, self.unheard = described.restored, frozenset(described.unheard[:256])
        self.revocations = described.revocations_version, described.revocations_digest[:64]
        self._remember(window.statement, int(now))
        self.circuit.recovered(time.monotonic())

    def _take_keys(self, described: pb.DescribeResponse) -> None:
        unchanged = described.keys_digest and described.keys_digest == self.listed.keys_digest
        if not (unchanged or described.sealed):
            keys = filter(is_possible, described.keys[:MAX_EPOCHS])
            self.listed = pb.DescribeResponse(keys=keys, keys_digest=described.keys_digest[:64])
            self.keys = {(key.key_id, key.epoch): key.state for key in self.listed.keys}
            self.digests = {(key.key_id, key.epoch): key.certificate_digest for key in self.listed.keys}
        described.ClearField("keys")

    def _remember(self, statement: bytes, now: int) -> None:
        if self._latest is not None and self._windows.get(self._latest.window) == statement:
            return
        window = open_window(
            statement, self._custodian.identity, custodian=self.id, cluster=self._cluster, now=now, skew=60
        )
        self._latest = window
        self._windows[window.window] = statement
        while len(self._windows) > _KEPT_WINDOWS:
            del self._windows[min(self._windows)]

    def window_statement(self) -> bytes | None:
        """The latest verified statement, if its window is the current or the previous one."""
        if self._latest is None or self._clock() + self.clock_skew >= self._latest.not_after:
            return None
        return self._windows.get(self._latest.window)

    async def _poll(self) -> None:
        """Probe every 10 s, and also at the start of each window, by the custodian's clock, to get its statement."""
        await self.first_probe.wait()
        while True:
            until_next = WINDOW_SECONDS - (self._clock() + self.clock_skew) % WINDOW_SECONDS
            await asyncio.sleep(min(_POLL, until_next + 0.05))
            if self._primary is not None:
                try:
                    await self.probe()
                except KeyquorumError as error:
                    self.last_error = error
                except Exception as error:
                    self.last_error = _internal_error(self.id, error)

    # -- failures -----------------------------------------------------------------------------------------------------

    def _resting(self) -> UnavailableError:
        last = self.last_error
        return UnavailableError(
            Reason.UNAVAILABLE,
            f"{self.id} failed repeatedly, so the coordinator is not calling it for a while"
            + (f"; its last error was {last.reason}: {last.message}" if last else ""),
        )

    def _fail(self, request_id: str, error: KeyquorumError) -> None:
        pending = self._pending.pop(request_id, None)
        if pending is not None:
            self.circuit.failed(time.monotonic())
            if pending.waiting is not None:
                pending.waiting.failed(self.id, error)

    def _fail_all(self, error: KeyquorumError, *, keep_circuit: bool = False) -> None:
        if not keep_circuit:
            self.circuit.failed(time.monotonic())
        for pending in list(self._pending.values()):
            if pending.waiting is not None:
                pending.waiting.failed(self.id, error)
        self._pending.clear()


def _place_of(refusal: Any) -> int | None:
    """The number of ledger leaves that a custodian has seen, if it refused for that reason."""
    error = from_status(refusal)
    size = error.details.get("size", "")
    return int(size) if error.reason is Reason.LEDGER_CONFLICT and _SIZE.fullmatch(size) else None


def _internal_error(custodian: str, error: Exception) -> KeyquorumError:
    _log.error("custodian.internal_error", custodian=custodian, **failure(error))
    return KeyquorumError(Reason.INTERNAL, f"the connection to {custodian} failed because of an internal error")
