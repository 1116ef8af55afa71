"""Answers a container runtime's HTTP probes for as long as the worker's event loop runs.

Confidential pods allow no probes that run a command. Every request gets the same empty answer, and is not parsed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.listeners.ports import parse_address

_ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
_SECONDS = 2
_MAX_CALLERS = 32  # callers must not use up the descriptors that a job needs


@contextlib.asynccontextmanager
async def answering_probes(address: str | None) -> AsyncIterator[None]:
    """Listen on ``host:port`` during the block, unless it is None. Raises ``MALFORMED`` and ``UNAVAILABLE``."""
    if address is None:
        yield
        return
    places = asyncio.Semaphore(_MAX_CALLERS)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
            if not places.locked():
                async with places, asyncio.timeout(_SECONDS):
                    await reader.readuntil(b"\r\n\r\n")
                    writer.write(_ANSWER)

    host, port = parse_address(address, "--health-listen")
    try:
        server = await asyncio.start_server(answer, host.strip("[]"), port, limit=4096)
    except OSError as error:
        raise UnavailableError(
            Reason.UNAVAILABLE,
            f"probes cannot be answered at {address}",
            actual=error.strerror,
            next_step="Choose another address for --health-listen.",
        ) from None
    with contextlib.closing(server):
        yield
