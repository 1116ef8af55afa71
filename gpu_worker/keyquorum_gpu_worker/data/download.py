"""Decrypts a stored data set into a file or folder. Each thread takes its blocks straight into their files."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from itertools import zip_longest
from pathlib import Path
from typing import Final, Protocol

from keyquorum_core.datasets.body import BodyCipher, plaintext_before
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.artifact import SEGMENT_BYTES
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_gpu_worker.data.huge_pages import prefer_huge_pages
from keyquorum_gpu_worker.data.verified_blocks import UseOfSegments, VerifiedBlocks
from keyquorum_gpu_worker.keys import wipe
from keyquorum_gpu_worker.sandbox.memory import is_in_memory
from keyquorum_runtime.caller.transfer import Waits
from keyquorum_runtime.disk.data_sets import DataSetFiles, PlainPieces

_MOST_CONNECTIONS: Final = 32  # a coordinator's own listener takes 48
_REGIONS: Final = 8


class BlockSource(Protocol):
    """The methods of :class:`VerifiedBlocks` that a decryption needs."""

    async def use[T](self, index: int, use: UseOfSegments[T]) -> T: ...
    async def for_each(self, count: int, work: Callable[[int], Awaitable[None]]) -> None: ...
    async def in_thread[**P, T](self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T: ...


async def load_data_set(
    link: CoordinatorLink,
    config: WorkerConfig,
    job_id: str,
    header: DataSetHeader,
    key: bytes,
    target: Path,
    *,
    threads: int,
    user: int | None = None,
    room: int | None = None,
    until: float,
    waits: Waits,
) -> None:
    """Create ``target`` for ``user``. No program may read it before this has returned, and after an error the caller
    must delete it. No thread writes to it afterwards, also after a cancellation.

    Raises the errors of :class:`VerifiedBlocks` and of :meth:`BodyDecryption.run`."""
    about, connections = header.description, min(threads, _MOST_CONNECTIONS)
    blocks = VerifiedBlocks(link, config, job_id, header, until=until, waits=waits, connections=connections)
    decryption = BodyDecryption(blocks, key, about.body_size)
    try:
        async with blocks:
            await blocks.open(whole=True)
            await decryption.run(about.layout, target, user=user, room=room)
    finally:
        await asyncio.to_thread(decryption.wipe)


class _WriteError(Exception):
    """Carries an :class:`OSError` past the transfer, which would take it for a failure of the store, and repeat."""


class _ListingContinuesError(Exception):
    """A folder's listing is longer than the blocks that were read for it."""


class BodyDecryption:
    """Decrypts one body of ``size`` bytes. Besides the listing, it needs one segment of memory for each thread."""

    def __init__(self, blocks: BlockSource, key: bytes, size: int) -> None:
        self._blocks = blocks
        self._cipher = BodyCipher(key, size)
        self._segment_bytes = min(SEGMENT_BYTES, size)
        self._buffers: list[bytearray] = []
        self._idle: list[bytearray] = []

    async def run(self, layout: str, target: Path, *, user: int | None, room: int | None) -> None:
        """Raises ``ARTIFACT`` for a changed body, the errors of :meth:`DataSetFiles.of_folder`, and ``STORAGE``."""
        try:
            await self._run(layout, target, user, room)
        except (OSError, _WriteError) as error:
            cause = error if isinstance(error, OSError) else error.args[0]
            raise UnavailableError(
                Reason.STORAGE,
                "the decrypted data can't be written",
                actual=cause.strerror,
                next_step=f"Check the free space in {target.parent}.",
            ) from None

    def wipe(self) -> None:
        """Overwrite the plaintext in memory. Call this when the threads have ended."""
        for buffer in self._buffers:
            wipe(buffer)

    async def _run(self, layout: str, target: Path, user: int | None, room: int | None) -> None:
        blocks, leading = self._blocks, list[memoryview]()
        if layout == "folder":
            files = await self._read_listing(leading, target, user, room)
            await blocks.in_thread(files.create_in_order)
        else:
            files = DataSetFiles.of_file(target, self._cipher.plaintext_size, user)
        order, in_memory = _spread(self._cipher.count), is_in_memory(target.parent)

        def write(index: int, segments: Iterator[memoryview]) -> None:
            if in_memory:
                for entry, start, stop in files.spans(plaintext_before(index), plaintext_before(index + 1)):
                    prefer_huge_pages(files.path(entry), start, stop, entry.size)
            self._write(files, index, segments)

        async def place(number: int) -> None:
            index = order[number]
            if index < len(leading):
                await blocks.in_thread(files.write_at, plaintext_before(index), leading[index])
            else:
                await blocks.use(index, lambda segments: write(index, segments))

        await blocks.for_each(len(order), place)
        await blocks.in_thread(files.finish)

    async def _read_listing(
        self, leading: list[memoryview], target: Path, user: int | None, room: int | None
    ) -> DataSetFiles:
        """Adds the plaintext of the first blocks to ``leading``. Names from a block count only after its digest."""
        cipher = self._cipher

        def pieces() -> Iterator[memoryview]:
            yield from leading
            if len(leading) < cipher.count:
                raise _ListingContinuesError

        while True:
            further = range(len(leading), min(2 * len(leading) or 1, cipher.count))
            leading += [await self._into_memory(index) for index in further]
            try:
                return await self._blocks.in_thread(
                    DataSetFiles.of_folder, PlainPieces(pieces()), target, cipher.plaintext_size, user=user, room=room
                )
            except _ListingContinuesError:
                continue

    async def _into_memory(self, index: int) -> memoryview:
        size = min(plaintext_before(index + 1), self._cipher.plaintext_size) - plaintext_before(index)
        self._buffers.append(buffer := bytearray(size))
        out = memoryview(buffer)
        return await self._blocks.use(index, lambda segments: self._cipher.decrypt_segments(index, segments, out))

    def _write(self, files: DataSetFiles, index: int, segments: Iterator[memoryview]) -> None:
        try:
            buffer = self._idle.pop()
        except IndexError:
            self._buffers.append(buffer := bytearray(self._segment_bytes))
        position = plaintext_before(index)
        try:
            for plain in self._cipher.decrypt_in_turn(index, segments, memoryview(buffer)):
                try:
                    files.write_at(position, plain)
                except OSError as error:
                    raise _WriteError(error) from None
                position += len(plain)
        finally:
            self._idle.append(buffer)


def _spread(count: int) -> list[int]:
    """The blocks in an order that alternates between distant ones, because only one thread can write to a file at a
    time."""
    step = -(-count // min(_REGIONS, 2 * (os.process_cpu_count() or 1)))
    regions = (range(start, min(start + step, count)) for start in range(0, count, step))
    return [index for turn in zip_longest(*regions) for index in turn if index is not None]
