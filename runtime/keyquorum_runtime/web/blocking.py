"""Makes one HTTP request, and waits for its whole answer."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from email.message import Message
from http.client import HTTPException, HTTPResponse
from typing import Final
from urllib.parse import urlsplit

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.times import duration
from keyquorum_runtime.web.route import Route

_PIECE_BYTES: Final = 64 << 10


@dataclass(frozen=True, slots=True)
class HttpResponse:
    status: int
    headers: Message
    body: bytes


def request(
    method: str,
    url: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    *,
    seconds: float,
    max_bytes: int,
    authorities: ssl.SSLContext | None = None,
    direct: bool = False,
) -> HttpResponse:
    """The response, whatever its status. ``seconds`` limits connecting, and then the whole exchange.

    ``direct`` ignores all proxies. Raises :class:`UnavailableError`: ``TIMEOUT``, ``TOO_LARGE`` or ``UNAVAILABLE``. Its
    ``actual`` says why. The error never contains the URL or a header, because they can hold secrets.
    """
    try:
        route = Route.to(url, direct=direct)
        target = route.target(urlsplit(url)._replace(scheme="", netloc="", fragment="").geturl() or "/")
        with closing(route.connection(seconds, authorities)) as connection:
            connection.connect()
            with _deadline(connection.sock, seconds):
                connection.request(method, target, body, {**route.headers(), **(headers or {})})
                with connection.getresponse() as response:
                    data = read_body(response, max_bytes + 1)
    except TimeoutError:
        raise _failed(Reason.TIMEOUT, f"no answer within {duration(seconds)}") from None
    except (OSError, ValueError, HTTPException) as error:
        raise _failed(Reason.UNAVAILABLE, getattr(error, "strerror", None) or type(error).__name__) from None
    if len(data) > max_bytes:
        raise _failed(Reason.TOO_LARGE, f"the answer has more than {max_bytes} bytes")
    if response.length:
        raise _failed(Reason.UNAVAILABLE, "the answer ended early")
    return HttpResponse(response.status, response.headers, data)


def read_body(response: HTTPResponse, most: int) -> bytes:
    """At most this many bytes of the body, whatever the server sends."""
    if not response.chunked:
        return response.read(most)
    # `read` takes a chunk of size -1 as an order to read everything, so a server could fill the memory.
    data, piece = bytearray(), memoryview(bytearray(_PIECE_BYTES))
    while len(data) < most and (count := response.readinto(piece[: most - len(data)])):
        data += piece[:count]
    return bytes(data)


def hang_up(connected: socket.socket) -> None:
    """Make another thread's reads and writes on this socket end."""
    with suppress(OSError):
        socket.socket.shutdown(connected, socket.SHUT_RDWR)  # that of TLS would take its state from the other thread


@contextmanager
def _deadline(connected: socket.socket, seconds: float) -> Iterator[None]:
    """A socket's timeout applies to each read, so a server could send one byte at a time for ever."""
    late = threading.Event()

    def end() -> None:
        late.set()
        hang_up(connected)

    timer = threading.Timer(seconds, end)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        if late.is_set():  # the data may look complete
            raise TimeoutError


def _failed(reason: Reason, why: str) -> UnavailableError:
    return UnavailableError(reason, "an HTTP request failed", actual=why)
