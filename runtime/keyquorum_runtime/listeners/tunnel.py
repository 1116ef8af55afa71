"""What both ends of a tunnel share (docs/spec/tunnels.md): a socket that no other machine reaches, and the copying."""

from __future__ import annotations

import asyncio
import secrets
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_protos.v1.tunnels_pb2 import TunnelData

CHUNK: Final = 256 << 10
INSTANCE_BYTES: Final = 16


def _new_path() -> str:
    name = f"keyquorum-{secrets.token_hex(12)}"
    # Linux has names without a file. They need no writable folder, and a crash leaves nothing behind.
    return f"\0{name}" if sys.platform == "linux" else str(Path(tempfile.gettempdir(), name))


@dataclass(frozen=True, slots=True)
class LocalSocket:
    """The name of a UNIX socket: ``path`` for asyncio, and :attr:`target` for gRPC."""

    path: str = field(default_factory=_new_path)

    @property
    def target(self) -> str:
        return f"unix-abstract:{self.path[1:]}" if self.path.startswith("\0") else f"unix:{self.path}"

    def remove(self) -> None:
        if not self.path.startswith("\0"):
            Path(self.path).unlink(missing_ok=True)


@asynccontextmanager
async def streams_of(**place: Any) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """A local connection to a ``path``, or on a ``sock``. It is closed at the end, even if its peer reads nothing."""
    reader, writer = await asyncio.open_unix_connection(**place, limit=CHUNK)
    writer.transport.set_write_buffer_limits(0)  # so nothing is left after `drain`
    try:
        yield reader, writer
    finally:
        if writer.transport.get_write_buffer_size():
            writer.transport.abort()
        writer.close()


async def copy_out(reader: asyncio.StreamReader, send: Callable[[TunnelData], Awaitable[None]]) -> None:
    """Send what a local connection writes, until it ends."""
    with suppress(ConnectionError):
        while data := await reader.read(CHUNK):
            await send(TunnelData(data=data))


async def copy_in(receive: Callable[[], Awaitable[object]], writer: asyncio.StreamWriter) -> None:
    """Pass a tunnel's messages to a local connection, until one of them ends. Raises :class:`MalformedError`."""
    with suppress(ConnectionError):
        while isinstance(message := await receive(), TunnelData):
            data = message.data
            # The peer could fill this process's memory while the local end reads nothing.
            if len(data) > CHUNK:
                raise MalformedError(Reason.TOO_LARGE, "a tunnel's message is too large", expected=f"{CHUNK} bytes")
            writer.write(data)
            await writer.drain()


async def until_first(*works: Coroutine[Any, Any, object]) -> None:
    """Run all until one ends, and raise its error. The others are cancelled."""
    tasks = [asyncio.create_task(each) for each in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        if not task.cancelled():
            task.result()
