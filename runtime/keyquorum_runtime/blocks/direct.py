"""The direct way of all bulk bytes: blocks go to and from signed URLs, on several connections at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Self

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.blocks.buffers import Buffers
from keyquorum_runtime.blocks.signed_urls import StoreConnection
from keyquorum_runtime.web.connection import Pieces

BLOCK_SECONDS: Final = 900.0
DETOUR_SECONDS: Final = 60.0
"""How long after a failure the bytes go through the coordinator's calls."""


class Direct:
    """Threads and connections to an object store. The end of its ``async with`` block waits for the threads."""

    def __init__(self, threads: int, passing: int = 0) -> None:
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="blocks")
        self._lanes = threads
        self._idle: list[StoreConnection] = []
        self._buffers = Buffers(passing)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        while self._idle:
            self._idle.pop().close()
        await asyncio.to_thread(self._threads.shutdown, cancel_futures=True)
        self._buffers.release()

    def buffer(self) -> memoryview:
        """Memory for one block, with old content."""
        return self._buffers.take()

    async def in_thread[**P, T](self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.wrap_future(self._threads.submit(work, *args, **kwargs))

    async def for_each(self, count: int, work: Callable[[int], Awaitable[None]]) -> None:
        """Run ``work`` for the indices below ``count``, one for each thread at a time. The first error ends all."""
        indices = iter(range(count))

        async def lane() -> None:
            for index in indices:
                await work(index)

        lanes = [asyncio.create_task(lane()) for _ in range(self._lanes)]
        try:
            await asyncio.gather(*lanes)
        finally:
            for task in lanes:
                task.cancel()
            await asyncio.gather(*lanes, return_exceptions=True)

    async def exchange(self, url: str, path: str, size: int, data: Pieces | None = None) -> bytes | memoryview:
        """Write ``data`` to the object ``path``, or read at most ``size`` bytes of it, NOT VERIFIED.

        Raises :class:`UnavailableError` (``STORAGE``)."""
        return await self._connected(lambda connection: connection.exchange(url, path, size, data))

    async def read_through[T](self, url: str, path: str, size: int, use: Callable[[Iterator[memoryview]], T]) -> T:
        """As :meth:`StoreConnection.read_through`, in a thread."""
        return await self._connected(lambda connection: connection.read_through(url, path, size, use))

    async def _connected[T](self, work: Callable[[StoreConnection], T]) -> T:
        connection = self._idle.pop() if self._idle else StoreConnection(self._buffers)
        running = self._threads.submit(work, connection)
        try:
            async with asyncio.timeout(BLOCK_SECONDS):
                answer = await asyncio.wrap_future(running)
        except BaseException as error:
            connection.interrupt()
            running.add_done_callback(lambda _: connection.close())
            if isinstance(error, TimeoutError):
                raise UnavailableError(Reason.STORAGE, "the object store is too slow to be used directly") from None
            raise
        self._idle.append(connection)
        return answer
