"""Gets the wheels and layers that are not in a bundle: from the cache, the store, or an allowed public source.

None of these is trusted. Each file is compared with the signed manifest before anything is installed
(docs/spec/software.md).
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from pathlib import Path

from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.datasets.software import SoftwareBlock, SoftwareItem, digest_of
from keyquorum_core.encoding.streams import fill
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.transfer import patient
from keyquorum_gpu_worker.data.block_cache import cache_of
from keyquorum_gpu_worker.jobs.plaintext import FileWriter
from keyquorum_gpu_worker.sandbox.memory import require_memory
from keyquorum_runtime.blocks.software import LANES, SoftwareTransfer
from keyquorum_runtime.caller.transfer import Waits
from keyquorum_runtime.rpc.retry import Backoff, insist
from keyquorum_runtime.waiting import end_tasks
from keyquorum_runtime.web.public_software import open_in_registry, open_wheel

_SOURCE_PATIENCE_SECONDS = 300.0  # a source that stays unreachable must not occupy the worker
_ITEMS_AT_ONCE = 3


async def fetch_items(
    link: CoordinatorLink,
    job_id: str,
    manifest: Manifest,
    items: Sequence[SoftwareItem],
    root: Path,
    user: int | None,
    waits: Waits,
) -> None:
    """Write each item below ``root``, under its name in the whole ``manifest``.

    Raises ``DIGEST``, ``UNSUPPORTED`` for a source that is not allowed, and the errors of the store or the source. No
    thread is left when this returns, also after a cancellation."""
    digests = {subject.name: subject.sha256 for subject in manifest.subjects}
    for item in items:
        # The list of items is not signed, and its names become paths.
        if not digests.get(item.name):
            raise RefusedError(Reason.DIGEST, "a software item is not a subject of the manifest", actual=item.name)
        # An owner could make the worker send requests to any server.
        if item.source and not (item.source in link.config.public_sources and item.source in manifest.options.sources):
            step = "Its admin can add it to `public_sources` in worker.toml."
            raise RefusedError(Reason.UNSUPPORTED, f"this machine does not allow {item.source}", next_step=step)
    if len({item.name for item in items}) < len(items):
        raise RefusedError(Reason.BUNDLE, "a software item is listed twice")
    patience = partial(patient, manifest.not_after)
    async with SoftwareTransfer(link, manifest.owner, patience, waits, job_id=job_id) as transfer:
        await _Fetch(link, transfer, root, user, items, waits).run(digests)


class _Fetch:
    """Threads write the files. The event loop reads the stored blocks for them."""

    def __init__(
        self,
        link: CoordinatorLink,
        transfer: SoftwareTransfer,
        root: Path,
        user: int | None,
        items: Sequence[SoftwareItem],
        waits: Waits,
    ) -> None:
        self._cache = cache_of(link.config)
        self._transfer = transfer
        self._root = root
        self._writer = FileWriter(root, user)
        self._items = items
        self._waits = waits
        self._loop = asyncio.get_running_loop()
        self._needed = {block.digest for item in items for block in item.blocks()}
        """The cache evicts none of these blocks for another one of them."""
        self._reads: set[Future[memoryview]] = set()
        self._stopped = threading.Event()
        self._threads: list[asyncio.Future[None]] = []

    async def run(self, digests: dict[str, str]) -> None:
        pending = iter(sorted(self._items, key=lambda item: -item.size))

        async def lane() -> None:
            for item in pending:
                await self._fetch(item, digests[item.name])

        lanes = [asyncio.create_task(lane()) for _ in range(_ITEMS_AT_ONCE)]
        try:
            await asyncio.gather(*lanes)
        finally:
            self._stopped.set()
            for read in self._reads.copy():
                read.cancel()
            await end_tasks(lanes)
            await asyncio.gather(*self._threads, return_exceptions=True)

    async def _fetch(self, item: SoftwareItem, sha256: str) -> None:
        if not item.source:
            await self._write(item, sha256, partial(self._from_blocks, item))
            return
        names = [
            H("keyquorum/v1/public-software", sha256.encode(), u64be(at)) for at in range(0, item.size, BLOCK_BYTES)
        ]
        self._needed.update(names)
        with suppress(RefusedError):  # the cache lacks a piece, or the host has changed one
            await self._write(item, sha256, partial(self._from_cache, names))
            return
        download = partial(self._write, item, sha256, partial(self._from_source, item, sha256, names))
        await insist(download, Backoff(_SOURCE_PATIENCE_SECONDS, longest=10.0), self._waits)

    async def _write(self, item: SoftwareItem, sha256: str, pieces: Callable[[], Iterable[bytes | memoryview]]) -> None:
        def verified() -> Iterator[bytes | memoryview]:
            digest = hashlib.sha256()
            for piece in pieces():
                self._require_running()
                require_memory(self._root)
                digest.update(piece)
                yield piece
            if digest.hexdigest() != sha256:
                message = "a file of the job's software has a different digest than in the manifest"
                raise RefusedError(
                    Reason.DIGEST, message, expected=f"{sha256} for {item.name}", actual=digest.hexdigest()
                )

        def write() -> None:
            (self._root / item.name).unlink(missing_ok=True)  # that of an earlier attempt
            self._writer.write(item.name, verified())

        self._threads.append(thread := asyncio.ensure_future(asyncio.to_thread(write)))
        await asyncio.shield(thread)

    def _require_running(self) -> None:
        if self._stopped.is_set():
            raise UnavailableError(Reason.UNAVAILABLE, "the download was stopped")

    def _from_blocks(self, item: SoftwareItem) -> Iterator[memoryview]:
        reads = map(self._begin_read, item.blocks())
        ahead = deque(islice(reads, LANES // 2))
        while ahead:
            self._require_running()
            yield ahead[0].result()
            self._reads.discard(ahead.popleft())
            ahead.extend(islice(reads, 1))

    def _begin_read(self, block: SoftwareBlock) -> Future[memoryview]:
        self._reads.add(read := asyncio.run_coroutine_threadsafe(self._read(block), self._loop))
        if self._stopped.is_set():
            read.cancel()
        return read

    async def _read(self, block: SoftwareBlock) -> memoryview:
        def cached() -> bytes:
            data = self._cache.get(block.digest, block.size)
            return data if digest_of(data) == block.digest else b""

        ciphertext: bytes | memoryview = await self._transfer.in_thread(cached)
        if not ciphertext:
            ciphertext = await self._transfer.read(block)
            await self._transfer.in_thread(self._cache.put, block.digest, ciphertext, self._needed)
        return await self._transfer.in_thread(block.decrypt, ciphertext)

    def _from_cache(self, names: Sequence[bytes]) -> Iterator[bytes]:
        for name in names:
            if not (piece := self._cache.get(name, BLOCK_BYTES)):
                return
            yield piece

    def _from_source(self, item: SoftwareItem, sha256: str, names: Sequence[bytes]) -> Iterator[memoryview]:
        """At most the item's size is read. The file is public, so the cache keeps it unencrypted."""
        if item.repository:
            download = open_in_registry(item.source, item.repository, "blobs", f"sha256:{sha256}")
        else:
            download = open_wheel(item.source, item.name.removeprefix(SOFTWARE).partition("-")[0], sha256)
        with closing(download):
            for number, name in enumerate(names):
                piece = memoryview(bytearray(min(BLOCK_BYTES, item.size - number * BLOCK_BYTES)))
                piece = piece[: fill(download, piece)]
                self._cache.put(name, piece, self._needed)
                yield piece
