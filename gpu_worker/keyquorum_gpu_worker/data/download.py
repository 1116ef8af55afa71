"""Downloads the body of a data set in parallel, while a thread reads it in order."""

from __future__ import annotations

import asyncio
import io
from collections import deque
from collections.abc import Callable, Coroutine
from functools import cache, partial
from typing import Any

from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.transfer import patient
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_gpu_worker.data.block_cache import BlockCache
from keyquorum_runtime.blocks.transfer import CONNECTIONS, BlockTransfer
from keyquorum_runtime.caller.transfer import Waits

_cache_in = cache(BlockCache)


def cache_of(config: WorkerConfig) -> BlockCache:
    """The cache that all jobs of this process share."""
    return _cache_in(config.cache, config.cache_mib << 20)


async def read_body[T](
    link: CoordinatorLink,
    config: WorkerConfig,
    job_id: str,
    header: DataSetHeader,
    consume: Callable[[ByteSource], T],
    *,
    until: float,
    waits: Waits,
    ahead: int = CONNECTIONS,
) -> T:
    """Run ``consume`` in a thread, on the body that ``header`` names. It gets only verified blocks.

    Raises its errors, ``DIGEST`` or ``NOT_FOUND`` if the store has changed or lost a block, and the last error if the
    store is away until the unix time ``until``. The thread has ended when this returns, also after a cancellation.
    """
    kept = cache_of(config)
    async with BlockTransfer(link, header, partial(patient, until), waits, job_id=job_id) as transfer:
        layout, needed = transfer.layout, {transfer.root}

        def cached(index: int, digest: bytes) -> bytes:
            data = kept.get(digest, layout.size(index))
            return data if layout.digest(index, data) == digest else b""

        async def fetch(index: int, digest: bytes) -> bytes | memoryview:
            data: bytes | memoryview = await transfer.in_thread(cached, index, digest)
            if not data:
                data = await transfer.read(index, digest)
                await transfer.in_thread(kept.put, digest, data, needed)
            return data

        digests = transfer.expect(await fetch(layout.count, transfer.root))
        needed.update(digests)
        await transfer.in_thread(kept.expect, header.digest, [*digests, transfer.root])
        body = _Body(lambda index: fetch(index, digests[index]), len(digests), ahead)
        reader = asyncio.ensure_future(asyncio.to_thread(consume, body))
        try:
            return await asyncio.shield(reader)
        finally:
            await asyncio.gather(reader, *body.stop(), return_exceptions=True)


class _Body(io.RawIOBase):
    """A blocking stream over blocks that the event loop fetches in advance."""

    def __init__(self, fetch: Callable[[int], Coroutine[Any, Any, bytes | memoryview]], count: int, most: int) -> None:
        self._most = most
        self._loop = asyncio.get_running_loop()
        self._fetch = fetch
        self._indices = iter(range(count))
        self._ahead: deque[asyncio.Task[bytes | memoryview]] = deque()
        self._stopped = False
        self._left = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._left:
            self._left = memoryview(asyncio.run_coroutine_threadsafe(self._next(), self._loop).result())
        count = min(len(buffer), len(self._left))
        buffer[:count], self._left = self._left[:count], self._left[count:]
        return count

    async def _next(self) -> bytes | memoryview:
        if self._stopped:
            raise UnavailableError(Reason.UNAVAILABLE, "the download was stopped")
        while len(self._ahead) < self._most and (index := next(self._indices, None)) is not None:
            self._ahead.append(asyncio.create_task(self._fetch(index)))
        if not self._ahead:
            return b""
        await self._ahead[0]
        return self._ahead.popleft().result()

    def stop(self) -> list[asyncio.Task[bytes | memoryview]]:
        """Make the reader fail at its next block. Returns the cancelled tasks."""
        self._stopped = True
        for task in self._ahead:
            task.cancel()
        return list(self._ahead)
