"""Reads a log's files over HTTP/1.1.

The caller verifies the files' signatures, so neither HTTP nor TLS has to be trusted. But a malicious server could still
waste memory and time, or redirect the client to other hosts. So sizes and times are limited, and redirects are not
followed. Temporary failures are tried again.
"""

from __future__ import annotations

import asyncio
import ssl
import zlib
from typing import Final
from urllib.parse import urlsplit

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.times import duration
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.connection import HttpConnection, HttpResponse
from keyquorum_runtime.web.route import ProxyError, Route

CONNECTIONS: Final = 16
FILE_SECONDS: Final = 60.0
"""The time limit for a whole file, even if its bytes keep arriving slowly."""
PATIENCE_SECONDS: Final = 30.0
"""How long failures are tried again with a server that has answered before."""
FIRST_CONTACT_SECONDS: Final = 5.0
"""The same for a new server. It is short, so that a wrong address is reported soon."""
_GZIP_OVERHEAD: Final = 4096
"""Bytes that gzip may add to data that it can't compress."""
_ENCODINGS: Final = {"Accept-Encoding": "gzip, identity"}
_PASSING: Final = (408, 425, 429, 500, 502, 503, 504)


class _PassingError(Exception):
    """A temporary failure, which is tried again."""


def _route(url: str) -> Route:
    try:
        parts = urlsplit(url)
        if parts.query or parts.fragment or not url.isascii() or " " in url:
            raise ValueError(url)
        return Route.to(url)
    except ProxyError as error:
        raise MalformedError(
            Reason.MALFORMED,
            "the proxy in `https_proxy` or `http_proxy` cannot be used",
            actual=str(error),
            next_step="Name an HTTP proxy there, or add the ledger's host to `no_proxy`.",
        ) from None
    except ValueError:
        raise MalformedError(
            Reason.MALFORMED,
            "this is not the URL of a log",
            expected="http(s)://host[:port][/path], directly or through an HTTP proxy",
            actual=ascii(url[:80]),
        ) from None


def _too_large(url: str, max_bytes: int) -> MalformedError:
    return MalformedError(Reason.TOO_LARGE, f"{url} is too large", expected=f"at most {max_bytes} bytes")


def _gunzip(url: str, data: bytes, max_bytes: int) -> bytes:
    """Decompress one complete gzip member. Returns at most ``max_bytes`` + 1 bytes. Raises :class:`MalformedError`."""
    gzip = zlib.decompressobj(wbits=31)
    try:
        out = gzip.decompress(data, max_bytes + 1)
    except zlib.error:
        out = b""
    if len(out) <= max_bytes and (not gzip.eof or gzip.unused_data):
        raise MalformedError(Reason.MALFORMED, f"{url} is not a gzip file", expected="one complete gzip member")
    return out


class HttpSource:
    """A log on an HTTP server. It sends no cookies and no credentials."""

    def __init__(
        self,
        url: str,
        *,
        authorities: ssl.SSLContext | None = None,
        file_seconds: float = FILE_SECONDS,
        patience: float = PATIENCE_SECONDS,
        connections: int = CONNECTIONS,
    ) -> None:
        """``authorities`` verifies an https server; the default is the system's. Raises :class:`MalformedError` for an
        invalid ``url``."""
        self._url = url.rstrip("/")
        self._route = _route(self._url)
        self._path = urlsplit(self._url).path
        self._authorities = authorities
        if authorities is None and self._route.scheme == "https":
            self._authorities = trusting()  # once for all connections
        self._file_seconds, self._patience = file_seconds, patience
        self._slots = asyncio.Semaphore(connections)
        self._idle: list[HttpConnection] = []
        self._reached = False

    @property
    def where(self) -> str:
        return self._url

    async def read(self, path: str, max_bytes: int) -> bytes:
        """Read one file, as :meth:`LogSource.read`. Temporary failures are tried again for ``patience`` seconds."""
        patience = self._patience if self._reached else min(self._patience, FIRST_CONTACT_SECONDS)
        async with self._slots:
            backoff = Backoff.within(patience)
            while True:
                try:
                    async with asyncio.timeout(self._file_seconds):
                        response = await self._get(path, max_bytes)
                    self._reached = True
                    return self._content(path, response, max_bytes)
                except ssl.SSLCertVerificationError as error:
                    raise UnavailableError(
                        Reason.CHAIN,
                        f"this machine does not trust the TLS certificate of {self._url}",
                        expected="a certificate from an authority that this machine knows, or that --ca names",
                        actual=error.verify_message,
                        next_step="Give the authority's certificate with --ca.",
                    ) from None
                except (TimeoutError, OSError, _PassingError) as error:
                    if not await backoff.wait():
                        raise self._gave_up(path, error, patience) from None

    async def _get(self, path: str, max_bytes: int) -> HttpResponse:
        if not self._idle:
            self._idle.append(HttpConnection(self._route, self._file_seconds, self._authorities))
        connection = self._idle.pop()
        try:
            response = await connection.fetch_in_thread(
                "GET", f"{self._path}/{path}", _ENCODINGS, max_bytes=max_bytes + _GZIP_OVERHEAD
            )
        except MalformedError:
            raise _too_large(f"{self._url}/{path}", max_bytes) from None
        self._idle.append(connection)
        return response

    def _content(self, path: str, response: HttpResponse, max_bytes: int) -> bytes:
        status, headers, body = response.status, response.headers, response.body
        url = f"{self._url}/{path}"
        if status == 404:
            raise UnavailableError(
                Reason.NOT_FOUND,
                f"the log has no {path}",
                expected=url,
                actual="404",
                next_step="Check the log's URL. If the log has other files, it may be hiding this one.",
            )
        if status in _PASSING:
            raise _PassingError(f"status {status}")
        if 300 <= status < 400:
            raise RefusedError(
                Reason.UNAVAILABLE,
                f"{url} is a redirect, and redirects are not followed",
                expected="the file itself",
                actual=f"{status} to {headers.get('Location', 'nowhere')[:200]!a}",
                next_step="Give the log's own URL with --log.",
            )
        if status != 200:
            raise UnavailableError(Reason.UNAVAILABLE, f"{url} can't be read", expected="200", actual=status)
        coding = headers.get("Content-Encoding", "identity").lower()
        if coding == "gzip":  # logs may always use it for entry bundles (C2SP tlog-tiles)
            body = _gunzip(url, body, max_bytes)
        elif coding != "identity":
            raise MalformedError(
                Reason.UNSUPPORTED,
                f"{url} has an unsupported content encoding",
                expected="gzip or identity",
                actual=ascii(coding[:40]),
            )
        if len(body) > max_bytes:
            raise _too_large(url, max_bytes)
        return body

    def _gave_up(self, path: str, error: Exception, patience: float) -> KeyquorumError:
        late = isinstance(error, TimeoutError)
        return UnavailableError(
            Reason.TIMEOUT if late else Reason.UNAVAILABLE,
            f"{self._url}/{path} can't be read",
            expected=f"the file within {duration(self._file_seconds)}, tried for {duration(patience)}",
            actual="no answer in time" if late else str(error)[:200] or type(error).__name__,
            next_step="Check the address and the network, and try again.",
        )

    async def close(self) -> None:
        while self._idle:
            self._idle.pop().close()
