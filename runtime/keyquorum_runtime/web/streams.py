"""HTTP/1.1 with asyncio. The caller limits the time.

A log has thousands of small files. This module uses h11, because a general HTTP client needs ten times as much
processor time.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from typing import Final

import h11

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.route import Route

_CHUNK: Final = 1 << 18


class StaleError(ConnectionError):
    """The server has closed an idle connection. This is normal, and another connection is used."""


class HttpStream:
    """One connection to a server. It handles one request at a time. Failures raise :class:`OSError`."""

    def __init__(self, route: Route, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._route, self._reader, self._writer = route, reader, writer
        self._http = h11.Connection(h11.CLIENT)
        self._used = False

    @staticmethod
    async def open(route: Route, authorities: ssl.SSLContext | None = None) -> HttpStream:
        """``authorities`` verifies an https server; the default is the system's."""
        first = route.proxy or route
        reader, writer = await asyncio.open_connection(first.host, first.port, limit=_CHUNK)
        try:
            if route.scheme == "https":
                await _tunnel(route, reader, writer)
                await writer.start_tls(authorities or trusting(), server_hostname=route.host)
        except BaseException:
            writer.close()
            raise
        return HttpStream(route, reader, writer)

    async def ask(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes | None = None, *, max_bytes: int
    ) -> tuple[h11.Response, bytes]:
        """The response and its body. Raises :class:`MalformedError` if the body is larger than ``max_bytes``."""
        sized = {} if body is None else {"Content-Length": str(len(body))}
        lines = [*self._route.headers().items(), *headers.items(), *sized.items()]
        used, self._used = self._used, True
        response: h11.Response | None = None
        pieces, size = [], 0
        try:
            sent = self._http.send(h11.Request(method=method, target=self._route.target(path), headers=lines))
            if body:
                sent += self._http.send(h11.Data(data=body))
            self._writer.write(sent + self._http.send(h11.EndOfMessage()))
            while not isinstance(event := self._http.next_event(), h11.EndOfMessage):
                if event is h11.NEED_DATA:
                    self._http.receive_data(await self._reader.read(_CHUNK))
                elif isinstance(event, h11.Response):
                    response = event
                elif isinstance(event, h11.Data):
                    size += len(event.data)
                    if size > max_bytes:
                        raise MalformedError(
                            Reason.TOO_LARGE, f"{path} is too large", expected=f"at most {max_bytes} bytes"
                        )
                    pieces.append(bytes(event.data))
                elif not isinstance(event, h11.InformationalResponse):
                    raise ConnectionError("the connection was closed")
        except (OSError, h11.RemoteProtocolError) as error:
            kind = StaleError if used and response is None else ConnectionError
            raise kind(str(error)[:200] or type(error).__name__) from None
        if response is None:
            raise ConnectionError("no answer")
        return response, b"".join(pieces)

    def reusable(self) -> bool:
        """Whether the server keeps the connection open. If so, it is made ready for the next request."""
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        return True

    def close(self) -> None:
        self._writer.close()


async def _tunnel(route: Route, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Ask the proxy, if there is one, to connect to the server."""
    if route.proxy is None:
        return
    server = f"[{route.host}]:{route.port}" if ":" in route.host else f"{route.host}:{route.port}"
    http = h11.Connection(h11.CLIENT)
    writer.write(
        http.send(
            h11.Request(method="CONNECT", target=server, headers=[("Host", server), *route.proxy.headers.items()])
        )
    )
    try:
        while (event := http.next_event()) is h11.NEED_DATA:
            http.receive_data(await reader.read(_CHUNK))
    except h11.RemoteProtocolError:
        raise ConnectionError("the proxy did not answer in HTTP") from None
    if not isinstance(event, h11.Response) or event.status_code != 200:
        raise ConnectionError("the proxy refused the connection")
