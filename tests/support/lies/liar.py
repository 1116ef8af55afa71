"""A gRPC server with the TLS keys of the coordinator and its board. It passes calls on, records them, and lies.

It finds the RPCs in the protobuf descriptors, so it needs no change for a new one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import count

import grpc
from google.protobuf.descriptor import FieldDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc_status import rpc_status

import keyquorum
from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_local.layout import Layout
from keyquorum_protos.v1.changes_pb2 import EnterChangeRequest, StateRequest, StateResponse
from keyquorum_protos.v1.coordinator_pb2 import AnswerEvent
from keyquorum_runtime.joining.board import BOARD_NAME
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.guard import peer_of
from keyquorum_runtime.tls.connections import dns_name, server_credentials, server_options
from keyquorum_runtime.tls.tls_files import TlsFiles
from tests.support.bed.wire import all_rpcs
from tests.support.lies.accomplice import forge

ENTER, _STATE = (f"/keyquorum.v1.Changes/{each}" for each in ("Enter", "State"))
_BOARD, _DERIVE = "/keyquorum.v1.Board/", "/keyquorum.v1.Keys/Derive"
_LONGEST_SECONDS = 30


class Lie(StrEnum):
    REPLAY = "replays an older answer"
    OTHER_OWNER = "gives another owner's answer"
    OTHER_CLUSTER = "gives another cluster's answer"
    DROP = "drops the call and answers OK"
    ERROR = "performs the call and answers with an error"
    OLDER = "pretends to be a release without the call, and replays other answers"


@dataclass(frozen=True)
class Exchange:
    """A successful call. ``request`` is its first message."""

    rpc: str
    request: bytes
    answers: list[bytes]


class Liar(grpc.GenericRpcHandler):
    """Listens on loopback at :attr:`address`, and at :attr:`board_address` if there is a board. It is honest except
    within :meth:`lying`, :meth:`refusing`, :meth:`losing`, :meth:`editing` and :meth:`without_shares_of`."""

    def __init__(self, layout: Layout) -> None:
        self._layout, self._rpcs = layout, all_rpcs()
        self._profile = keyquorum.load_profile(layout.profile)
        self._channels: dict[str, grpc.Channel] = {}
        self._tape: list[Exchange] = []
        self._plan: tuple[str, Lie, Sequence[Exchange]] | None = None
        self._lost: tuple[int, Lie] | None = None
        self._refused: tuple[int, Iterator[int], KeyquorumError] | None = None
        self._edits: dict[str, Callable[[Message], object]] = {}
        self._absent = self._silent = ""
        self._most, self._end = 0, 0.0
        self.accomplice: Identity | None = None
        """With the identity of a custodian, :meth:`lying` also has it sign false statements."""
        self.calls: list[str] = []
        """The RPCs that were called in the last :meth:`recording` block, also without success."""
        self.changes: list[bytes] = []
        """The different changes that callers have sent in the last :meth:`losing` block."""
        self.told = 0
        """The number of lies in the last :meth:`lying` block."""
        files = TlsFiles([(layout.coordinator / "tls-cert.pem", layout.coordinator / "tls-key.pem")], "the liar")
        credentials = server_credentials(files, [(layout.coordinator / "clients-ca.pem").read_bytes()])
        self._threads = ThreadPoolExecutor(16)
        self._server = grpc.server(self._threads, [self], options=server_options())
        self.address = f"127.0.0.1:{self._server.add_secure_port('127.0.0.1:0', credentials)}"
        self._board = JoiningStore(layout.coordinator)
        if self._board.begun:
            pinned = grpc.ssl_server_credentials([(self._board.get("key"), self._board.get("certificate"))])
            self.board_address = f"127.0.0.1:{self._server.add_secure_port('127.0.0.1:0', pinned)}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(None).wait()
        self.disconnect()
        self._threads.shutdown()

    def disconnect(self) -> None:
        """Forget the connections to the real coordinator. After its restart, they would pause before they reconnect."""
        while self._channels:
            self._channels.popitem()[1].close()

    @contextmanager
    def recording(self) -> Iterator[list[Exchange]]:
        self._tape = tape = []
        self.calls = []
        try:
            yield tape
        finally:
            self._tape = []

    @contextmanager
    def lying(self, rpc: str, lie: Lie, tape: Sequence[Exchange], most: int = 4) -> Iterator[None]:
        """Lie at each call of ``rpc``. Recorded answers come from ``tape``.

        After ``most`` lies or half a minute, refuse every call. This ends a client that would wait for a long time."""
        self._most, self._end = most, time.monotonic() + _LONGEST_SECONDS
        self._plan, self.told = (rpc, lie, tape), 0
        try:
            yield
        finally:
            self._plan = None

    @contextmanager
    def refusing(self, rpc: str, index: int, error: KeyquorumError) -> Iterator[None]:
        """Drop only the call of ``rpc`` with this index, and answer it with ``error``."""
        self._refused = index, count(), error
        try:
            with self.lying(rpc, Lie.ERROR, ()):
                yield
        finally:
            self._refused = None

    @contextmanager
    def losing(self, part: int, lie: Lie, absent: str = "") -> Iterator[None]:
        """Keep only the change with this index out of the ledger, and hide the statements of the custodian ``absent``.

        ``lie`` is ``DROP`` for an answer without an error."""
        self._lost, self._absent, self.changes = (part, lie), absent, []
        try:
            yield
        finally:
            self._lost, self._absent = None, ""

    @contextmanager
    def editing(self, name: str, edit: Callable[[Message], object]) -> Iterator[None]:
        """Let ``edit`` change each answer of the RPC ``SERVICE/METHOD``, or raise the error that the caller gets."""
        rpc = f"/keyquorum.v1.{name}"
        assert rpc in self._rpcs
        self._edits[rpc] = edit
        try:
            yield
        finally:
            del self._edits[rpc]

    @contextmanager
    def without_shares_of(self, custodian: str) -> Iterator[None]:
        """Tell owners who ask for a key that this custodian is away."""
        self._silent = custodian
        try:
            yield
        finally:
            self._silent = ""

    def service(self, handler_call_details):
        rpc = handler_call_details.method
        # On the wire, a single message is a stream of one.
        return grpc.stream_stream_rpc_method_handler(partial(self._answer, rpc)) if rpc in self._rpcs else None

    def _answer(self, rpc: str, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        sent = list(requests)
        first = sent[0] if sent else b""
        self.calls.append(rpc)
        if edit := self._edits.get(rpc):
            for answer in map(
                GetMessageClass(self._rpcs[rpc].output_type).FromString, self._pass_on(rpc, sent, context)
            ):
                try:
                    edit(answer)
                except KeyquorumError as error:
                    _fail(context, error)
                yield answer.SerializeToString()
            return
        if self._silent and rpc == _DERIVE:
            for answer in self._pass_on(rpc, sent, context):
                yield _without(self._silent, AnswerEvent.FromString(answer)).SerializeToString()
            return
        if self._lost is not None:
            yield from self._lose(rpc, sent, context)
            return
        if self._plan is None:
            yield from self._pass_on(rpc, sent, context)
            return
        target, lie, tape = self._plan
        recorded = [each for each in tape if each.rpc == rpc]
        same = [each for each in recorded if each.request == first]
        if self.told >= self._most or time.monotonic() > self._end:
            _fail(context, RefusedError(Reason.ROLE, "the liar has had enough"))
        if self._refused is not None:
            index, calls, error = self._refused
            if rpc == target and next(calls) == index:
                self.told += 1
                _fail(context, error)
            yield from self._pass_on(rpc, sent, context)
            return
        if self.accomplice is not None and rpc in (ENTER, _STATE):
            self.told += rpc == target
            if rpc == target == ENTER:
                question = EnterChangeRequest.FromString(first).question
                rpc, sent = _STATE, [StateRequest(question=question).SerializeToString()]
            earlier = [StateResponse.FromString(each.answers[0]) for each in tape if each.rpc in (ENTER, _STATE)]
            for answer in map(StateResponse.FromString, self._pass_on(rpc, sent, context)):
                # A command that cannot read would never come to its change.
                if target == _STATE or any(LedgerStatement.peek(each).asked for each in answer.statements.values()):
                    forge(answer, earlier, self.accomplice)
                yield answer.SerializeToString()
            return
        if rpc != target:
            replays = lie is Lie.OLDER and same
            yield from same[0].answers if replays else self._pass_on(rpc, sent, context)
            return
        self.told += 1
        if lie is Lie.OLDER:
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        elif lie is Lie.DROP:
            yield agreeable(self._rpcs[rpc], first)
        elif lie is Lie.ERROR:
            list(self._pass_on(rpc, sent, context))
            # Clients forgive this error most often.
            _fail(context, StateError(Reason.NOT_FOUND, "there is no such thing"))
        else:
            yield from (same[0] if same else recorded[-1]).answers

    def _lose(self, rpc: str, sent: list[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        part, lie = self._lost
        if rpc == ENTER:
            request = EnterChangeRequest.FromString(sent[0])
            if request.content not in self.changes:
                self.changes.append(request.content)
            if self.changes.index(request.content) == part:
                if lie is not Lie.DROP:
                    _fail(context, StateError(Reason.NOT_FOUND, "there is no such thing"))
                # The custodians' true statements, which lack the change.
                rpc, sent = _STATE, [StateRequest(question=request.question).SerializeToString()]
        for answer in self._pass_on(rpc, sent, context):
            if rpc in (ENTER, _STATE):
                stated = StateResponse.FromString(answer)
                stated.statements.pop(self._absent, None)
                yield stated.SerializeToString()
            else:
                yield answer

    def _pass_on(self, rpc: str, sent: list[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        channel = self._board_channel() if rpc.startswith(_BOARD) else self._channel(peer_of(context).name)
        call = channel.stream_stream(rpc)(iter(sent))
        if not context.add_callback(call.cancel):
            call.cancel()
        tape, exchange = self._tape, Exchange(rpc, sent[0] if sent else b"", [])
        try:
            for answer in call:
                if not exchange.answers:
                    tape.append(exchange)
                exchange.answers.append(answer)
                yield answer
        except grpc.RpcError:
            context.set_trailing_metadata(call.trailing_metadata())
            context.abort(call.code(), call.details())

    def _board_channel(self) -> grpc.Channel:
        if _BOARD not in self._channels:
            options = [("grpc.ssl_target_name_override", dns_name(*BOARD_NAME)), ("grpc.enable_http_proxy", 0)]
            credentials = grpc.ssl_channel_credentials(self._board.get("certificate"))
            address = self._board.get("listen").decode()
            self._channels.setdefault(_BOARD, grpc.secure_channel(address, credentials, options))
        return self._channels[_BOARD]

    def _channel(self, caller: str) -> grpc.Channel:
        """A connection to the real coordinator with the caller's own certificate."""
        if caller not in self._channels:
            profile, root = self._profile, self._layout.root
            credentials = grpc.ssl_channel_credentials(
                "\n".join(profile.roster.coordinator_tls).encode(),
                (root / f"{caller}-key.pem").read_bytes(),
                (root / f"{caller}-cert.pem").read_bytes(),
            )
            options = [
                ("grpc.ssl_target_name_override", dns_name(profile.cluster, "coordinator", profile.coordinator_name)),
                ("grpc.enable_http_proxy", 0),
                ("grpc.max_receive_message_length", -1),
            ]
            self._channels.setdefault(caller, grpc.secure_channel(profile.coordinator, credentials, options))
        return self._channels[caller]


def _fail(context: grpc.ServicerContext, error: KeyquorumError) -> None:
    context.abort_with_status(rpc_status.to_status(to_status(error)))


def _without(custodian: str, event: AnswerEvent) -> AnswerEvent:
    for each in (event, *event.more):
        if each.answer.custodian == custodian:
            each.answer.refusal.CopyFrom(to_status(UnavailableError(Reason.UNAVAILABLE, f"{custodian} is away")))
            each.window_statement = b""
    return event


def agreeable(method: MethodDescriptor, first: bytes) -> bytes:
    """An answer that says yes to every question, and repeats the members of the request that it has too."""
    request, answer = GetMessageClass(method.input_type).FromString(first), GetMessageClass(method.output_type)()
    for field in method.output_type.fields:
        asked = method.input_type.fields_by_name.get(field.name)
        if field.is_repeated or field.message_type is not None:
            continue
        if asked is not None and asked.type == field.type and not asked.is_repeated:
            setattr(answer, field.name, getattr(request, field.name))
        elif field.type == FieldDescriptor.TYPE_BOOL:
            setattr(answer, field.name, field.name != "more")
        elif field.name == "step":
            answer.step = "done"
    return answer.SerializeToString()
