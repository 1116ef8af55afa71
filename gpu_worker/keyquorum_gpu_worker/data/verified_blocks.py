"""Gives the blocks of a stored data set to a function, from the worker's cache or from the store.

Loading and streaming both use it. A block passes in segments of 1 MiB, so that hashing, decrypting and writing find
each segment in the processor's cache. Several threads do that for different blocks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial

from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.transfer import patient
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_gpu_worker.data.block_cache import cache_of
from keyquorum_runtime.blocks.transfer import CONNECTIONS, BlockTransfer, DescribedBody
from keyquorum_runtime.caller.transfer import Waits

type UseOfSegments[T] = Callable[[Iterator[memoryview]], T]
"""It runs in a thread, once for each attempt. Its effects may reach a program only after :meth:`VerifiedBlocks.use` has
returned, because a block's digest is known only at its end."""


class VerifiedBlocks(BlockTransfer):
    """Use it in an ``async with`` block, and call :meth:`open` first.

    Its methods raise ``DIGEST`` or ``NOT_FOUND`` if the store has changed or lost a block, and the last error if the
    store is unreachable until the unix time ``until``."""

    def __init__(
        self,
        link: CoordinatorLink,
        config: WorkerConfig,
        job_id: str,
        header: DescribedBody,
        *,
        until: float,
        waits: Waits,
        connections: int = CONNECTIONS,
    ) -> None:
        super().__init__(link, header, partial(patient, until), waits, connections=connections, job_id=job_id)
        self._cache = cache_of(config)
        self._backlog = 2 * connections
        self._digests: list[bytes] = []
        self._cached: set[bytes] = set()
        self._protected: set[bytes] = set()

    async def open(self, *, whole: bool) -> None:
        """Read the list of blocks. If the ``whole`` data set will be read, its blocks do not evict each other."""
        self._cached = await asyncio.to_thread(self._cache.digests)
        count = self.layout.count
        listed: bytes | memoryview = b""
        if self.root in self._cached:
            listed = await self.in_thread(self._cache.get, self.root, self.layout.size(count))
        if not (is_cached := self.layout.digest(count, listed) == self.root):
            listed = await self.read(count, self.root)
        self._digests = self.expect(listed)
        if whole:
            self._protected = {*self._digests, self.root}
            await self.in_thread(self._cache.expect, self.layout.data_set, [*self._digests, self.root])
            if not is_cached:
                self._cache.put_later(self.root, listed, self._protected, self._backlog)

    async def use[T](self, index: int, use: UseOfSegments[T], *, cache: bool = True) -> T:
        """What ``use`` makes of a block that has its digest. With ``cache``, the next job finds the block on disk."""
        digest = self._digests[index]
        if digest in self._cached:
            segments = self._cache.segments(digest, self.layout.size(index))
            if made := await self.in_thread(self.layout.verified, digest, use, segments):
                return made[0]
        if not (cache and self._cache.takes_more(self._backlog)):
            return await self.read_with(index, digest, use)
        copy = self.buffer()[: self.layout.size(index)]
        result = await self.read_with(index, digest, lambda segments: use(_copied(segments, copy)))
        self._cache.put_later(digest, copy, self._protected, self._backlog)
        self._cached.add(digest)
        return result


def _copied(segments: Iterator[memoryview], copy: memoryview) -> Iterator[memoryview]:
    position = 0
    for segment in segments:
        copy[position : position + len(segment)] = segment
        position += len(segment)
        yield segment
