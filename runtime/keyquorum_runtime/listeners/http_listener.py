"""Serves HTTP next to other work. The packages that use this module depend on Starlette and Uvicorn."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from typing import Final

import uvicorn
from starlette.types import ASGIApp

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.listeners.ports import parse_address

_MAX_CONNECTIONS: Final = 64
_GRACE_SECONDS: Final = 2


class EmbeddedServer(uvicorn.Server):
    """A server that does not handle signals. The process handles them itself."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


class HttpListener:
    """Runs an HTTP application in the current event loop."""

    def __init__(self, app: ASGIApp) -> None:
        config = uvicorn.Config(
            app,
            log_config=None,
            access_log=False,
            lifespan="off",
            server_header=False,
            limit_concurrency=_MAX_CONNECTIONS,
            timeout_graceful_shutdown=_GRACE_SECONDS,
        )
        self._server = EmbeddedServer(config)
        self._task: asyncio.Task[None] | None = None

    async def start(self, address: str) -> str:
        """Listen at ``host:port``. Returns the address with the actual port. Raises :class:`UnavailableError`."""
        host, port = parse_address(address, "the address to listen at")
        name = host.strip("[]")
        try:
            listening = socket.create_server((name, port), family=socket.AF_INET6 if ":" in name else socket.AF_INET)
        except OSError as error:
            raise UnavailableError(Reason.UNAVAILABLE, f"cannot listen at {address}", actual=error.strerror) from None
        self._task = asyncio.create_task(self._server.serve(sockets=[listening]))
        return f"{host}:{listening.getsockname()[1]}"

    async def stop(self) -> None:
        """Finish the current requests and stop."""
        self._server.should_exit = True
        if self._task is not None:
            await self._task
