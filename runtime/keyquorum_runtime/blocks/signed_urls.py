"""Reads and writes objects through signed URLs, on connections that are used again.

The URLs come from the coordinator, which is not trusted. So a URL must end in the object's own name, redirects are not
followed, and no credentials are sent. Errors contain neither the URL's signature nor anything that the server said.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final
from urllib.parse import urlsplit

from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.artifact import SEGMENT_BYTES
from keyquorum_runtime.blocks.buffers import Buffers
from keyquorum_runtime.blocks.checks import CHECK_HEADER, check_of, content_md5
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.connection import ArrivingResponse, HttpConnection, Pieces
from keyquorum_runtime.web.route import Route

_CONNECT_SECONDS: Final = 10.0
_STALL_SECONDS: Final = 30.0
_PUT_HEADERS: Final = {"x-ms-blob-type": "BlockBlob"}  # Azure requires it; other stores ignore it
_REFUSALS: Final = ("HTTP status 400", "BrokenPipeError", "ConnectionResetError", "SSLEOFError")
"""How S3 refuses a write without a checksum. It can hang up before the whole body is sent."""
_tls = cache(trusting)


class StoreConnection:
    """One connection to an object store, for one thread at a time."""

    def __init__(self, buffers: Buffers | None = None) -> None:
        self._buffers = buffers or Buffers()
        self._interrupted = False
        self._http: HttpConnection | None = None
        self._sends_md5 = False
        """A bucket with Object Lock requires a checksum. Others get none, because MD5 would slow an upload down."""

    def exchange(self, url: str, path: str, size: int, data: Pieces | None) -> bytes | memoryview:
        """Write ``data`` to the object ``path``, or read at most ``size`` bytes of it.

        Raises :class:`UnavailableError` (``STORAGE``)."""
        try:
            with self._request(url, path, data) as response:
                if data is None and size == BLOCK_BYTES:
                    return response.fill(self._buffers.take())
                return response.read(size)
        except UnavailableError as error:
            is_write_to_s3 = data is not None and "X-Amz-Signature=" in url
            if self._sends_md5 or not is_write_to_s3 or error.actual not in _REFUSALS:
                raise
        self._sends_md5 = True
        return self.exchange(url, path, size, data)

    def read_through[T](self, url: str, path: str, size: int, use: Callable[[Iterator[memoryview]], T]) -> T:
        """Like reading with :meth:`exchange`, but ``use`` gets the object in segments while it arrives."""

        def segments(response: ArrivingResponse) -> Iterator[memoryview]:
            left = size
            while piece := response.view(min(left, SEGMENT_BYTES)):
                left -= len(piece)
                yield piece

        with self._request(url, path, None) as response:
            return use(segments(response))

    @contextmanager
    def _request(self, url: str, path: str, data: Pieces | None) -> Iterator[ArrivingResponse]:
        try:
            parts = urlsplit(url)
            # Google Cloud Storage's URLs encode the slashes in an object's name.
            if parts.scheme not in ("http", "https") or not parts.path.replace("%2F", "/").endswith(f"/{path}"):
                raise _failed("a URL of something else")
            http = self._connection(url, (parts.scheme, parts.netloc))
            method, headers = ("GET", {}) if data is None else ("PUT", self._write_headers(data, parts.fragment))
            with http.request(method, f"{parts.path}?{parts.query}", headers, data) as response:
                if response.status not in (200, 201):
                    raise _failed(f"HTTP status {response.status}")
                yield response
        except (OSError, ValueError) as error:
            raise _failed(type(error).__name__) from None

    def _write_headers(self, data: Pieces, check_key: str) -> dict[str, str]:
        pieces = [data] if isinstance(data, bytes) else data
        headers = dict(_PUT_HEADERS)
        if check_key:
            headers[CHECK_HEADER] = check_of(bytes.fromhex(check_key), pieces)
        if self._sends_md5:
            headers["Content-MD5"] = content_md5(pieces)
        return headers

    def _connection(self, url: str, place: tuple[str, str]) -> HttpConnection:
        if self._http is None or (self._http.route.scheme, self._http.route.name) != place:
            self.close()
            route = Route.to(url)
            authorities = _tls() if route.scheme == "https" else None
            self._http = HttpConnection(route, _STALL_SECONDS, authorities, connect_seconds=_CONNECT_SECONDS)
        if self._interrupted:
            raise InterruptedError
        return self._http

    def interrupt(self) -> None:
        """Make a running :meth:`exchange` fail. Any thread can call this."""
        self._interrupted = True
        if self._http is not None:
            self._http.interrupt()

    def close(self) -> None:
        if self._http is not None:
            self._http.close()


def _failed(why: str) -> UnavailableError:
    return UnavailableError(Reason.STORAGE, "the object store cannot be used directly", actual=why)
