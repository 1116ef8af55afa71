"""Reads and writes objects through signed URLs, on connections that are used again.

The URLs come from the coordinator, which is not trusted. So a URL must end in the object's own name, redirects are not
followed, and no credentials are sent. Errors contain neither the URL's signature nor anything that the server said.
"""

from __future__ import annotations

import socket
import ssl
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Final
from urllib.parse import urlsplit

from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.artifact import SEGMENT_BYTES
from keyquorum_runtime.blocks.buffers import Buffers
from keyquorum_runtime.blocks.checks import CHECK_HEADER, check_of, content_md5
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.blocking import hang_up, read_body
from keyquorum_runtime.web.route import Route

_CONNECT_SECONDS: Final = 10.0
_STALL_SECONDS: Final = 30.0
_SEND_BYTES: Final = 256 << 10
_WAKE_BYTES: Final = 512 << 10
_TLS_HELD_BYTES: Final = 128 << 10  # more than TLS can have taken from the kernel, but not yet given to its reader
_PUT_HEADERS: Final = {"x-ms-blob-type": "BlockBlob"}  # Azure requires it; other stores ignore it
_REFUSALS: Final = ("HTTP status 400", "BrokenPipeError", "ConnectionResetError", "SSLEOFError")
"""How S3 refuses a write without a checksum. It can hang up before the whole body is sent."""
_tls = cache(trusting)

Pieces = bytes | Sequence[bytes | memoryview]


class StoreConnection:
    """One connection to an object store, for one thread at a time."""

    def __init__(self, buffers: Buffers | None = None) -> None:
        self._buffers = buffers or Buffers()
        self._route: Route | None = None
        self._interrupted = False
        self._http: HTTPConnection | None = None
        self._socket: socket.socket | None = None
        """The connection forgets it when a store announces its last answer, although that is still being read."""
        self._segment = memoryview(b"")
        self._sends_md5 = False
        """A bucket with Object Lock requires a checksum. Others get none, because MD5 would slow an upload down."""

    def exchange(self, url: str, path: str, size: int, data: Pieces | None) -> bytes | memoryview:
        """Write ``data`` to the object ``path``, or read at most ``size`` bytes of it.

        Raises :class:`UnavailableError` (``STORAGE``)."""

        def read(connected: socket.socket, response: HTTPResponse) -> bytes | memoryview:
            if data is None and size == BLOCK_BYTES:
                return _Body(connected, response).fill(self._buffers.take())
            return read_body(response, size)

        exchange = partial(self._exchange, url, path, size, data, read)
        try:
            return self._insist(exchange)
        except UnavailableError as error:
            is_write_to_s3 = data is not None and "X-Amz-Signature=" in url
            if self._sends_md5 or not is_write_to_s3 or error.actual not in _REFUSALS:
                raise
        self._sends_md5 = True
        return self._insist(exchange)

    def read_through[T](self, url: str, path: str, size: int, use: Callable[[Iterator[memoryview]], T]) -> T:
        """Like reading with :meth:`exchange`, but ``use`` gets the object in segments while it arrives.

        They all lie in the same memory, which so stays in the processor's cache. ``use`` may be called twice."""
        self._segment = self._segment or memoryview(bytearray(SEGMENT_BYTES))

        def segments(connected: socket.socket, response: HTTPResponse) -> Iterator[memoryview]:
            body, left = _Body(connected, response), size
            while piece := body.fill(self._segment[:left]):
                left -= len(piece)
                yield piece

        return self._insist(partial(self._exchange, url, path, size, None, lambda *answer: use(segments(*answer))))

    def _insist[T](self, exchange: Callable[[], T]) -> T:
        try:
            if self._http is not None:
                with suppress(ConnectionError, ssl.SSLEOFError):  # stores close idle connections
                    return exchange()
                self.close()
            return exchange()
        except (OSError, HTTPException, ValueError) as error:
            self.close()
            raise _failed(type(error).__name__) from None

    def _exchange[T](
        self, url: str, path: str, size: int, data: Pieces | None, read: Callable[[socket.socket, HTTPResponse], T]
    ) -> T:
        parts = urlsplit(url)
        # Google Cloud Storage's URLs encode the slashes in an object's name.
        if parts.scheme not in ("http", "https") or not parts.path.replace("%2F", "/").endswith(f"/{path}"):
            raise _failed("a URL of something else")
        route, http = self._connect(url, (parts.scheme, parts.netloc))
        target = route.target(f"{parts.path}?{parts.query}")
        if data is None:
            http.request("GET", target, headers=route.headers())
        else:
            given = [data] if isinstance(data, bytes) else data
            headers = {**route.headers(), **_PUT_HEADERS, "Content-Length": str(size)}
            if parts.fragment:
                headers[CHECK_HEADER] = check_of(bytes.fromhex(parts.fragment), given)
            if self._sends_md5:
                headers["Content-MD5"] = content_md5(given)
            http.request("PUT", target, headers=headers)
            for piece in given:
                _send(http.sock, memoryview(piece))
        connected = http.sock
        with http.getresponse() as response:
            if response.status not in (200, 201):
                self.close()
                raise _failed(f"HTTP status {response.status}")
            body = read(connected, response)
            if response.will_close or not response.isclosed():
                self.close()
        return body

    def _connect(self, url: str, place: tuple[str, str]) -> tuple[Route, HTTPConnection]:
        if self._interrupted:
            raise InterruptedError
        if self._http is None or self._route is None or (self._route.scheme, self._route.name) != place:
            self.close()
            route = Route.to(url)
            http = route.connection(_CONNECT_SECONDS, _tls() if route.scheme == "https" else None)
            http.connect()
            http.sock.settimeout(_STALL_SECONDS)
            self._route, self._http, self._socket = route, http, http.sock
            # An interruption meanwhile found no socket, and a store could then hold this thread for ever.
            self._hang_up_if_interrupted()
        return self._route, self._http

    def interrupt(self) -> None:
        """Make a running :meth:`exchange` fail. Any thread can call this."""
        self._interrupted = True
        self._hang_up_if_interrupted()

    def _hang_up_if_interrupted(self) -> None:
        if self._interrupted and self._socket is not None:
            hang_up(self._socket)

    def close(self) -> None:
        if self._http is not None:
            self._http.close()
            self._http = None


def _send(connected: socket.socket, data: memoryview) -> None:
    """The timeout applies to each step. Without TLS, a step sends as much as the kernel takes."""
    most = _SEND_BYTES if isinstance(connected, ssl.SSLSocket) else len(data)
    while data:
        data = data[connected.send(data[:most]) :]


class _Body:
    """An answer's body, straight from the socket. The kernel wakes the reading thread only for large pieces."""

    def __init__(self, connected: socket.socket, response: HTTPResponse) -> None:
        self._connected, self._response, self._wake = connected, response, 1
        self._with_head = len(response.peek()) if response.length else 0
        self._held = _TLS_HELD_BYTES if isinstance(connected, ssl.SSLSocket) else 0

    def fill(self, buffer: memoryview) -> memoryview:
        """The start of ``buffer`` with the next bytes. It is shorter only at the body's end."""
        filled = 0
        while filled < len(buffer) and (count := self._receive(buffer[filled:])):
            filled += count
        return buffer[:filled]

    def _receive(self, buffer: memoryview) -> int:
        left = self._response.length
        if not left:  # it has ended, or does not say how long it is
            return self._response.readinto(buffer)
        if self._with_head:
            count = self._response.readinto(buffer[: self._with_head])
            self._with_head -= count
            return count
        self._wake_for(left - self._held)
        count = self._connected.recv_into(buffer[:left])
        self._response.length = left - count
        if count == left:
            self._wake_for(1)
            self._response.close()
        return count

    def _wake_for(self, coming: int) -> None:
        """Never wait for more bytes than are ``coming``."""
        wake = min(_WAKE_BYTES, max(1, coming))
        if wake != self._wake and sys.platform == "linux":
            self._connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wake)
            self._wake = wake


def _failed(why: str) -> UnavailableError:
    return UnavailableError(Reason.STORAGE, "the object store cannot be used directly", actual=why)
