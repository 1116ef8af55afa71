"""The HTTP client of all roles: a urllib3 connection that another thread can interrupt.

A timeout in urllib3 applies to each read, so a server could send one byte at a time endlessly. Only closing the socket
ends such a request, and urllib3's pools do not reveal their sockets. So this module uses single connections, which also
never follow a redirect. It imports urllib3 at the first request, because most commands make none.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from http.client import HTTPException
from typing import TYPE_CHECKING, Final, cast

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.route import Route

if TYPE_CHECKING:
    from urllib3 import BaseHTTPResponse
    from urllib3.connection import HTTPConnection

_PIECE_BYTES: Final = 256 << 10
_READ_BYTES: Final = 1 << 20  # a segment of a block, so that it is used without a copy

# urllib3 logs the URL and the headers of a malformed response, and both can hold secrets. The filter leaves the
# messages about other requests of the same program alone.
_is_own_request: Final = ContextVar("is_own_request", default=False)
logging.getLogger("urllib3.connection").addFilter(lambda _: not _is_own_request.get())

Pieces = bytes | Sequence[bytes | memoryview]


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A whole response. The names of its headers are not case-sensitive."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class ArrivingResponse:
    """A response whose body is read on demand, and never decompressed. Reading raises :class:`OSError`."""

    def __init__(self, response: BaseHTTPResponse) -> None:
        self.status = response.status
        self.headers: Mapping[str, str] = response.headers
        # With `read`, http.client would parse the chunks. It takes the size -1 as an order to read everything.
        self._pieces = response.stream(_READ_BYTES, decode_content=False)
        self._unread = memoryview(b"")

    def read(self, most: int) -> bytes:
        """The next ``most`` bytes, or fewer at the body's end."""
        data = bytearray()
        while piece := self._take(most - len(data)):
            data += piece
        return bytes(data)

    def fill(self, buffer: memoryview) -> memoryview:
        """The start of ``buffer`` with the next bytes. It is shorter only at the body's end."""
        filled = 0
        while piece := self._take(len(buffer) - filled):
            buffer[filled : filled + len(piece)] = piece
            filled += len(piece)
        return buffer[:filled]

    def view(self, size: int) -> memoryview:
        """As :meth:`read`, but without a copy if the bytes arrive in one piece."""
        piece = self._take(size)
        return piece if len(piece) == size else memoryview(bytes(piece) + self.read(size - len(piece)))

    def _take(self, most: int) -> memoryview:
        if most and not self._unread:
            with _as_os_error():
                self._unread = memoryview(next(self._pieces, b""))
        piece = self._unread[:most]
        self._unread = self._unread[most:]
        return piece


class HttpConnection:
    """A connection to one server, for one request at a time. It connects when needed, and stays open if it can.

    ``seconds`` limits each read and write, and also connecting, unless ``connect_seconds`` does. ``authorities``
    verifies an https server; the default is the system's.
    Requests raise :class:`OSError`, or :class:`ValueError` for an invalid path or header."""

    def __init__(
        self,
        route: Route,
        seconds: float,
        authorities: ssl.SSLContext | None = None,
        *,
        connect_seconds: float | None = None,
    ) -> None:
        self.route = route
        self._seconds = seconds
        self._connect_seconds = connect_seconds or seconds
        self._authorities = authorities
        self._http: HTTPConnection | None = None
        self._socket: socket.socket | None = None
        """urllib3 forgets it when a server announces its last response, although that is still being read."""
        self.is_interrupted = False

    @contextmanager
    def request(
        self, method: str, path: str, headers: Mapping[str, str], body: Pieces | None = None
    ) -> Iterator[ArrivingResponse]:
        """Send a request for a path with its query. The connection is closed unless the block reads the whole body."""
        is_reusable = False
        try:
            with self._send_on_live_connection(method, path, headers, body) as response:
                yield ArrivingResponse(response)
                is_reusable = response.closed
        finally:
            if not is_reusable:
                self.close()

    def fetch(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes | None = None, *, max_bytes: int
    ) -> HttpResponse:
        """The whole response. Raises :class:`MalformedError` if its body is larger than ``max_bytes``."""
        with self.request(method, path, headers, body) as response:
            data = response.read(max_bytes + 1)
            if len(data) > max_bytes:
                raise MalformedError(Reason.TOO_LARGE, f"the answer has more than {max_bytes} bytes")
        return HttpResponse(response.status, response.headers, data)

    async def fetch_in_thread(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes | None = None, *, max_bytes: int
    ) -> HttpResponse:
        """As :meth:`fetch`. A cancellation, such as that of a timeout, interrupts and closes the connection.

        The request has its own thread, so that a slow server delays neither other work nor the program's exit."""
        outcome: Future[HttpResponse] = Future()
        outcome.set_running_or_notify_cancel()

        def fetch() -> None:
            try:
                outcome.set_result(self.fetch(method, path, headers, body, max_bytes=max_bytes))
            except Exception as error:
                outcome.set_exception(error)

        threading.Thread(target=fetch, name="http", daemon=True).start()
        try:
            return await asyncio.wrap_future(outcome)
        except asyncio.CancelledError:
            self.interrupt()
            outcome.add_done_callback(lambda _: self.close())
            raise

    def interrupt(self) -> None:
        """End the running request, and make all later ones fail. Any thread can call this.

        A body without a stated length then looks complete, so check :attr:`is_interrupted` before using it."""
        self.is_interrupted = True
        http = self._http
        connected = self._socket or (http.sock if http else None)
        if connected is not None:
            with suppress(OSError):
                # The method of a TLS socket would take the TLS state away from the other thread.
                socket.socket.shutdown(connected, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket. The next request opens a new one."""
        http, self._http = self._http, None
        self._socket = None
        if http is not None:
            http.close()

    def _send_on_live_connection(
        self, method: str, path: str, headers: Mapping[str, str], body: Pieces | None
    ) -> BaseHTTPResponse:
        # A closed urllib3 connection would connect again by itself, but without its tunnel.
        if self._http is not None and not self._http.is_closed:
            with suppress(ConnectionError, ssl.SSLEOFError):  # servers close idle connections
                return self._send(self._http, method, path, headers, body)
        return self._send(self._connect(), method, path, headers, body)

    def _connect(self) -> HTTPConnection:
        self.close()
        if self.is_interrupted:
            raise InterruptedError
        tls = (self._authorities or trusting()) if self.route.scheme == "https" else None
        http = self._http = _unopened(self.route, self._connect_seconds, tls, tunnel=tls is not None)
        with _as_os_error():
            http.connect()
        http.timeout = self._seconds
        self._socket = http.sock
        return http

    def _send(
        self, http: HTTPConnection, method: str, path: str, headers: Mapping[str, str], body: Pieces | None
    ) -> BaseHTTPResponse:
        # An interruption while connecting found no socket, and the server could then hold this thread indefinitely.
        if self.is_interrupted:
            raise InterruptedError
        headers = {**self.route.headers(), **headers}
        pieces = None
        if body is not None:
            pieces = _split(body)
            headers["Content-Length"] = str(sum(map(len, pieces)))
        target = self.route.target(path)
        token = _is_own_request.set(True)
        try:
            with _as_os_error():
                http.request(method, target, cast("list[bytes] | None", pieces), headers, preload_content=False)
                response = http.getresponse()
        finally:
            _is_own_request.reset(token)
        if response.status < 200:  # the next request would get the final answer to this one
            http.close()
            raise ConnectionError(errno.EPROTO, f"the server sent the interim status {response.status}")
        return response


def open_socket(route: Route, seconds: float) -> socket.socket:
    """A connection to the server, without TLS yet. Raises :class:`OSError`."""
    http = _unopened(route, seconds, None, tunnel=True)
    try:
        with _as_os_error():
            http.connect()
    except BaseException:
        http.close()
        raise
    return cast("socket.socket", http.sock)


def _unopened(route: Route, seconds: float, tls: ssl.SSLContext | None, *, tunnel: bool) -> HTTPConnection:
    from urllib3.connection import HTTPConnection, HTTPSConnection

    first = route.proxy or route
    if tls is None:
        http = HTTPConnection(first.host, first.port, timeout=seconds)
    else:
        http = HTTPSConnection(first.host, first.port, timeout=seconds, ssl_context=tls)
    if route.proxy and tunnel:
        http.set_tunnel(route.host, route.port, dict(route.proxy.headers))
    return http


def _split(body: Pieces) -> list[memoryview]:
    """The timeout applies to the sending of each piece, so a large body needs small pieces on a slow network."""
    views = [memoryview(body)] if isinstance(body, bytes) else [memoryview(piece) for piece in body]
    return [view[start : start + _PIECE_BYTES] for view in views for start in range(0, len(view), _PIECE_BYTES)]


@contextmanager
def _as_os_error() -> Iterator[None]:
    """Replace the errors of urllib3 and http.client, whose texts can quote the request or the response."""
    from urllib3.exceptions import HTTPError

    try:
        yield
    except (HTTPError, HTTPException) as error:
        for cause in (error, error.__cause__):
            if isinstance(cause, OSError):
                raise cause from None
        raise ConnectionError(errno.EPROTO, "the answer ended early, or is not valid HTTP") from None
