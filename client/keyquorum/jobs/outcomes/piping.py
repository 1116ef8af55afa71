"""Passes a download to a thread that decrypts and unpacks it while the rest arrives."""

from __future__ import annotations

import asyncio
import io
import queue
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from keyquorum_core.encoding.streams import ByteSource

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_PIECES: Final = 8


class _Pipe(io.RawIOBase):
    """A stream of the queued pieces. An empty piece is its end."""

    def __init__(self, taken: Callable[[], object]) -> None:
        self.pieces: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._taken = taken
        self._rest = memoryview(b"")
        self._ended = False

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        if not (self._rest or self._ended):
            self._rest = memoryview(self.pieces.get())
            self._ended = not self._rest
            self._taken()
        out = memoryview(buffer)
        count = min(len(out), len(self._rest))
        out[:count], self._rest = self._rest[:count], self._rest[count:]
        return count


@asynccontextmanager
async def piped(consume: Callable[[ByteSource], None]) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
    """Yields a function that passes bytes to ``consume``, which runs in a thread. The thread ends with the block.

    An :class:`OSError` of ``consume`` is raised at once. Its other errors are raised only if the block raises none:
    a wrong digest explains more than the damage that follows from it.
    """
    loop, room = asyncio.get_running_loop(), asyncio.Semaphore(_PIECES)
    pipe = _Pipe(lambda: loop.call_soon_threadsafe(room.release))
    thread = ThreadPoolExecutor(1, "keyquorum-result")  # it can wait for long, so it must not occupy the loop's pool
    consumed = loop.run_in_executor(thread, consume, pipe)
    consumed.add_done_callback(lambda done: room.release())
    thread.shutdown(wait=False)

    async def write(data: bytes) -> None:
        if not consumed.done():
            await room.acquire()
            pipe.pieces.put(data)
        elif isinstance(error := consumed.exception(), OSError):
            raise error

    try:
        yield write
    finally:
        pipe.pieces.put(b"")
        await asyncio.shield(asyncio.gather(consumed, return_exceptions=True))
    consumed.result()


@asynccontextmanager
async def at_once(consume: Callable[[ByteSource], None]) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
    """As :func:`piped`, for so few bytes that a thread would take longer. ``consume`` runs after the block."""
    pieces: list[bytes] = []

    async def write(data: bytes) -> None:
        pieces.append(bytes(data))

    yield write
    consume(io.BytesIO(b"".join(pieces)))
