"""An HTTP/1.1 server whose memory is limited, whatever its callers send. llhttp parses the requests.

A general server would read a body before the application has seen the token, and limits each request but not their sum.
This one asks the application as soon as the head is complete. All connections share one budget for bodies and answers.
A connection has one request at a time.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from http.client import responses
from typing import Final, NamedTuple, Protocol, cast

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from keyquorum.addons.gateway.key_exchange import INSUFFICIENT_SECURITY, selects_hybrid
from keyquorum_core.errors import RETRY_AFTER, KeyquorumError, MalformedError, Reason, UnavailableError

MAX_BODY: Final = 1 << 20
MAX_HEAD: Final = 16 << 10
MAX_CONNECTIONS: Final = 256
BUDGET: Final = 6 << 20
"""Bytes of all requests and answers that are held at one time."""
_SMALL: Final = 4 << 10
"""A body up to this size needs no budget, so that large requests cannot shut out the usual ones."""
_STOP_SECONDS: Final = 20
_HANDSHAKE: Final = 22  # the type of a TLS record
_OFFER: Final = b"\r\nUpgrade: h2c\r\n"


@dataclass(slots=True)
class RequestHead:
    """A request without its body. The names of headers are in lower case."""

    method: str
    target: str
    headers: dict[bytes, bytes]
    peer: str
    began: float
    max_body: int = MAX_BODY
    """The application can raise this when it admits the request, to at most one and a half times as much."""


class GatewayResponse(NamedTuple):
    status: int
    body: bytes
    content_type: str = "application/json"
    retry_after: int = 0
    """In seconds. 0 leaves the header out."""


class Application(Protocol):
    """What the server calls. None of the methods raises an exception."""

    def admit(self, head: RequestHead) -> GatewayResponse | None:
        """None if the server may read the body. Otherwise the answer, such as a refusal."""

    async def answer(self, head: RequestHead, body: bytes) -> GatewayResponse:
        """The answer to an admitted request."""

    def refuse(self, head: RequestHead, status: int, error: KeyquorumError) -> GatewayResponse:
        """The answer to a request that the server itself refuses. The head may be incomplete."""


def busy() -> UnavailableError:
    message = "the gateway is busy with other requests"
    return UnavailableError(Reason.QUOTA, message, next_step="Try again.", details={RETRY_AFTER: "1"})


class _State(Enum):
    IDLE = auto()
    HEAD = auto()
    BODY = auto()
    ANSWERING = auto()
    SENDING = auto()
    CLOSING = auto()
    """The last answer was written. Input is dropped: closing now would reset the connection, and lose that answer."""


_PATIENCE: Final = {
    _State.IDLE: 120,  # Go's clients close an idle connection after 90 seconds
    _State.HEAD: 10,
    _State.BODY: 30,
    _State.ANSWERING: float("inf"),  # the application has its own limit
    _State.SENDING: 30,
    _State.CLOSING: 5,
}


class HttpServer:
    """Serves one application on one socket. ``tls`` gives the context for each new connection."""

    def __init__(
        self,
        application: Application,
        tls: Callable[[], ssl.SSLContext] | None = None,
        *,
        allow_classical: bool = False,
    ) -> None:
        self.allow_classical = allow_classical
        self.application = application
        self.tls = tls
        self.held = 0
        self.stopping = False
        self.connections: dict[GatewayConnection, None] = {}  # the oldest comes first
        self.calls: set[asyncio.Task[None]] = set()

    async def start(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: GatewayConnection(self), sock=listening)
        self._sweeper = loop.create_task(self._sweep())

    async def stop(self) -> None:
        """Finish the calls that have begun, and close all connections."""
        self.stopping = True
        self._server.close()
        self._sweeper.cancel()
        if self.calls:
            await asyncio.wait(self.calls, timeout=_STOP_SECONDS)
        for connection in list(self.connections):
            connection.abort()
        await asyncio.sleep(0)  # transports close their sockets in the next turn of the loop

    def make_room(self) -> bool:
        """Whether another connection fits. Strangers go first, so that they cannot shut out the callers."""
        if len(self.connections) < MAX_CONNECTIONS:
            return True
        oldest = next((each for each in self.connections if not each.admitted), None)
        oldest = oldest or next((each for each in self.connections if each.idle), None)
        if oldest is not None:
            oldest.abort()
        return oldest is not None

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(1)
            now = time.monotonic()
            for connection in [each for each in self.connections if each.deadline < now]:
                connection.abort()


class GatewayConnection(asyncio.Protocol):
    """One caller's connection. llhttp calls the methods whose names begin with ``on_``."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._parser = HttpRequestParser(self)
        self._tls = None if server.tls is None else _TlsLayer(server.tls(), allow_classical=server.allow_classical)
        self._head = RequestHead("", "", {}, "", 0)
        self._body = bytearray()
        self._received = self._held = 0
        self._keep_alive = self._ended_input = False
        self.admitted = False
        """Whether the application has admitted a request of this connection."""
        self._state = _State.IDLE
        self.deadline = time.monotonic() + _PATIENCE[_State.HEAD]

    @property
    def idle(self) -> bool:
        return self._state is _State.IDLE

    def abort(self) -> None:
        self._server.connections.pop(self, None)
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if not self._server.make_room():
            self._transport.abort()
            return
        self._server.connections[self] = None
        self._transport.set_write_buffer_limits(0)  # resume_writing then means that an answer has left
        peer = transport.get_extra_info("peername")
        self._peer = peer[0] if isinstance(peer, tuple) else "unix"
        if isinstance(peer, tuple):
            with suppress(OSError):
                transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.pop(self, None)
        self._body = bytearray()
        del self._parser  # it refers to this object, and may hold a part of a header
        self._tls = None
        if self._state is not _State.ANSWERING:  # a call holds its body until it ends
            self._hold(0)

    def eof_received(self) -> bool:
        self._keep_alive = False
        self._ended_input = True
        return self._state is _State.ANSWERING

    def resume_writing(self) -> None:
        if self._state is _State.SENDING:
            self._sent()

    def data_received(self, data: bytes) -> None:
        if self._state is _State.CLOSING:
            return
        if self._tls is not None:
            try:
                data = self._tls.decrypt(data)
            except ssl.SSLError:
                self._transport.write(self._tls.output())  # the alert that says why
                self._transport.close()
                return
            self._transport.write(self._tls.output())
        # Small pieces, so that the limits apply before the parser has stored much.
        for start in range(0, len(data), MAX_HEAD):
            self._feed(data[start : start + MAX_HEAD])

    def _feed(self, data: bytes) -> None:
        if self._state is _State.IDLE:
            self._head = RequestHead("", "", {}, self._peer, time.perf_counter())
            self._received = 0
            self._enter(_State.HEAD)
            if data.startswith(b"LIST "):  # Vault's own method, which llhttp does not know
                self._head.method, data = "LIST", b"GET" + data[4:]
            data = _without_offer(data)
        if self._state is _State.BODY and self._received + len(data) > _SMALL:
            # Many slow uploads must not fill the memory. Chunk extensions and trailers count, too.
            if self._server.held > BUDGET:
                self._refuse(429, busy())
                return
            self._hold(self._received + len(data))
        if self._state not in (_State.HEAD, _State.BODY):
            self._keep_alive = False  # a request came before the answer to the last one
            return
        self._received += len(data)
        try:
            self._parser.feed_data(data)
        except (HttpParserError, HttpParserUpgrade):
            self._refuse(400, MalformedError(Reason.MALFORMED, "the request is not plain HTTP/1.1"))
        if self._state is _State.HEAD and self._received >= MAX_HEAD:
            self._refuse(431, _too_large("head", MAX_HEAD))
        if self._state is _State.BODY and self._received > 2 * MAX_BODY:
            self._refuse(413, _too_large("body", self._head.max_body))

    def on_message_begin(self) -> None:
        if self._state is not _State.HEAD:
            self._keep_alive = False

    def on_url(self, url: bytes) -> None:
        if self._state is _State.HEAD:
            self._head.target += url.decode("latin-1")

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._state is not _State.HEAD:
            return
        headers, name = self._head.headers, name.lower()
        # Repeated headers are joined. So two tokens are no token, and a proxy cannot read another one than we do.
        headers[name] = headers[name] + b", " + value if name in headers else value
        if len(headers) > 64:
            self._refuse(431, _too_large("head", MAX_HEAD))

    def on_headers_complete(self) -> None:
        if self._state is not _State.HEAD:
            return
        head = self._head
        head.method = head.method or self._parser.get_method().decode()
        # Answers that nobody reads must not fill the memory.
        if self._server.held > 2 * BUDGET:
            self._refuse(429, busy())
            return
        refusal = self._server.application.admit(head)
        if refusal is not None:
            self._keep_alive = False
            self._send(refusal)
            return
        self.admitted = True
        if self._parser.should_upgrade():  # llhttp would skip the body
            self._refuse(400, MalformedError(Reason.UNSUPPORTED, "the gateway speaks only HTTP/1.1"))
        elif int(head.headers.get(b"content-length", b"").strip().lstrip(b"0") or 0) > head.max_body:
            self._refuse(413, _too_large("body", head.max_body))
        else:
            self._received = 0
            self._enter(_State.BODY)
            if head.headers.get(b"expect", b"").lower() == b"100-continue":
                self._write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def on_body(self, body: bytes) -> None:
        if self._state is not _State.BODY:
            return
        self._body += body
        if len(self._body) > self._head.max_body:
            self._refuse(413, _too_large("body", self._head.max_body))

    def on_message_complete(self) -> None:
        if self._state is not _State.BODY:
            return
        self._keep_alive = self._parser.should_keep_alive() and self._parser.get_http_version() == "1.1"
        self._enter(_State.ANSWERING)
        body, self._body = bytes(self._body), bytearray()
        call = asyncio.get_running_loop().create_task(self._answer(body))
        self._server.calls.add(call)
        call.add_done_callback(self._server.calls.discard)

    async def _answer(self, body: bytes) -> None:
        response = await self._server.application.answer(self._head, body)
        if self._transport.is_closing():
            self._enter(_State.CLOSING)
            self._hold(0)
        else:
            self._send(response)

    def _refuse(self, status: int, error: KeyquorumError) -> None:
        self._keep_alive = False
        if self._state in (_State.HEAD, _State.BODY):
            self._body = bytearray()
            self._send(self._server.application.refuse(self._head, status, error))

    def _send(self, response: GatewayResponse) -> None:
        status, body, content_type, retry_after = response
        self._keep_alive = self._keep_alive and not self._server.stopping
        lines = (
            f"HTTP/1.1 {status} {responses.get(status, '')}\r\nCache-Control: no-store\r\n"
            f"Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
        )
        if retry_after:
            lines += f"Retry-After: {retry_after}\r\n"
        if not self._keep_alive:
            lines += "Connection: close\r\n"
        self._write(f"{lines}\r\n".encode() + (b"" if self._head.method == "HEAD" else body))
        if self._transport.get_write_buffer_size():
            self._hold(len(body))
            self._enter(_State.SENDING)
        else:
            self._sent()

    def _sent(self) -> None:
        self._hold(0)
        self._head.headers = {}
        self._enter(_State.IDLE if self._keep_alive else _State.CLOSING)
        if self._ended_input:
            self._transport.close()
        elif not self._keep_alive:
            with suppress(OSError):
                self._transport.write_eof()

    def _write(self, data: bytes) -> None:
        self._transport.write(data if self._tls is None else self._tls.encrypt(data))

    def _enter(self, state: _State) -> None:
        self._state = state
        self.deadline = time.monotonic() + _PATIENCE[state]

    def _hold(self, size: int) -> None:
        self._server.held += size - self._held
        self._held = size


def _without_offer(data: bytes) -> bytes:
    """Remove an offer to change to HTTP/2 from a head. Java's client makes it, and llhttp would skip the body."""
    place = data.find(_OFFER)
    if place < 0 or b"\r\n\r\n" in data[: place + 2]:
        return data
    return data[:place] + data[place + len(_OFFER) - 2 :]


def _too_large(part: str, limit: int) -> MalformedError:
    return MalformedError(Reason.TOO_LARGE, f"the {part} of the request is larger than {limit} bytes")


class _Hellos:
    """Follows the sizes of the handshake's messages that are not encrypted (RFC 8446 §4 and §5.1)."""

    def __init__(self) -> None:
        self._record = self._message = b""  # the headers, as far as they have come
        self._record_left = self._message_left = 0

    def check(self, data: bytes) -> None:
        """Takes the connection's next bytes. Raises :class:`ssl.SSLError`."""
        while data:
            if len(self._record) < 5:
                taken = 5 - len(self._record)
                self._record += data[:taken]
                self._record_left = int.from_bytes(self._record[3:], "big")
            else:
                taken = min(self._record_left, len(data))
                self._record_left -= taken
                if self._record[0] == _HANDSHAKE:
                    self._check_messages(data[:taken])
                if not self._record_left:
                    self._record = b""
            data = data[taken:]

    def _check_messages(self, data: bytes) -> None:
        while data:
            if self._message_left:
                taken = min(self._message_left, len(data))
                self._message_left -= taken
            else:
                taken = 4 - len(self._message)
                self._message += data[:taken]
                if len(self._message) == 4:
                    self._message, self._message_left = b"", int.from_bytes(self._message[1:], "big")
                # OpenSSL reserves what a message announces: nine bytes from a stranger would take 128 KiB.
                if self._message_left > MAX_HEAD:
                    raise ssl.SSLError("a message of the handshake is too large")
            data = data[taken:]


class _TlsLayer:
    """TLS for one connection. That of asyncio takes 256 KiB for each, and its handshakes cannot be counted."""

    def __init__(self, context: ssl.SSLContext, *, allow_classical: bool = False) -> None:
        self._is_group_accepted = allow_classical
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._hellos = _Hellos()

    def decrypt(self, data: bytes) -> bytes:
        """Also continues the handshake. Raises :class:`ssl.SSLError`."""
        parts = []
        for start in range(0, len(data), MAX_HEAD):  # OpenSSL's buffers never shrink
            piece = data[start : start + MAX_HEAD]
            if self._session.version() is None:  # the handshake has not ended
                self._hellos.check(piece)
            self._incoming.write(piece)
            with suppress(ssl.SSLWantReadError):
                while part := self._session.read(MAX_HEAD):
                    parts.append(part)
                raise ssl.SSLZeroReturnError("the caller has closed the connection")
            if not self._is_group_accepted and self._outgoing.pending:
                self._check_group()
        return b"".join(parts)

    def _check_group(self) -> None:
        """Takes back the server's first answer if it agrees to a classical key exchange."""
        hello = self._outgoing.read()
        self._is_group_accepted = selects_hybrid(hello)
        self._outgoing.write(hello if self._is_group_accepted else INSUFFICIENT_SECURITY)
        # A recording of this connection could be decrypted later, with its tokens and plaintexts.
        if not self._is_group_accepted:
            raise ssl.SSLError("the caller has no post-quantum key exchange")

    def encrypt(self, data: bytes) -> bytes:
        parts = []
        for start in range(0, len(data), MAX_HEAD):
            self._session.write(data[start : start + MAX_HEAD])
            parts.append(self.output())
        return b"".join(parts)

    def output(self) -> bytes:
        return self._outgoing.read()
