"""Copies sealed files to the store and back, in parallel blocks.

Both continue after any interruption, and need no record of their own for that: a block is skipped if the other side has
one with the same digest.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from keyquorum.cluster.files.locking import exclusive
from keyquorum.cluster.files.placing import open_unfollowed
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum.data.ledger_changes import PushIntent
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import AnnouncedHeader, DataSet, Store
from keyquorum_core.datasets.body import BLOCK_BYTES, MAGIC, trailer
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.streams import fill
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.artifact import HEADER_BYTES
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.blocks.transfer import BlockTransfer
from keyquorum_runtime.disk.atomic import publish
from keyquorum_runtime.disk.uncached import PAGE, write_uncached
from keyquorum_runtime.waiting import together

_MAX_CONNECTIONS: Final = 64
_LOG = logging.getLogger("keyquorum")

type BlockReader = Callable[[BlockTransfer, int], tuple[memoryview, bytes]]
"""Returns the block with this index, and its digest. Several threads call it."""


async def push(
    store: Store,
    path: Path,
    *,
    connections: int,
    verify: bool,
    progress: ProgressCallback,
    sealed_under: Roster | None = None,
    alongside: Callable[[], Awaitable[None]] | None = None,
    new_version: bool = False,
) -> DataSet:
    """Upload the blocks that the store lacks. With ``verify``, also read each block back, and replace changed ones.

    ``alongside`` is called after the upload, and shares its round trips with the last steps."""
    with _using(path):
        header = await asyncio.to_thread(read_sealed, path)
    upload = uploader(
        store, header, path, partial(_read, path), connections=connections, verify=verify, progress=progress
    )
    intent = PushIntent(new_version)
    return await store.commit(header, intent, store_body=upload, sealed_under=sealed_under, alongside=alongside)


def uploader(
    store: Store,
    header: DataSetHeader,
    path: Path,
    read: BlockReader,
    *,
    connections: int,
    verify: bool,
    progress: ProgressCallback,
) -> Callable[[AnnouncedHeader], Awaitable[None]]:
    """The ``store_body`` of :meth:`Store.commit`. Errors name ``path`` as the source of the blocks."""
    meter = _Meter(progress, Stage.UPLOAD, header)
    transfer = _transfer(store, header, connections, meter)

    async def upload(announced: AnnouncedHeader) -> None:
        with _using(path):
            async with transfer:
                await _Upload(transfer, path, read, meter, verify=verify).run(store, announced)

    return upload


class _Upload:
    """Sends the blocks of one file, and then the list of their digests."""

    def __init__(self, transfer: BlockTransfer, path: Path, read: BlockReader, meter: _Meter, *, verify: bool) -> None:
        self._transfer = transfer
        self._path = path
        self._read_block = read
        self._meter = meter
        self._verify = verify
        self._present: dict[int, bytes] = {}
        """The digests of the blocks that the store has."""

    async def run(self, store: Store, announced: AnnouncedHeader) -> None:
        if announced.is_new and self._transfer.is_small:
            await self._send_small()
        else:
            self._present = await store.blocks(announced.entry.header)
            await self._send_missing(is_complete=announced.entry.facts.complete)

    async def _send_small(self) -> None:
        """Send the only block together with the list, in one round trip."""
        data, digest = await self._read(0)
        self._require_intact(digest)
        await together(self._send(0, digest, data), self._send(1, self._transfer.root, digest))
        self._meter.add(len(data))

    async def _send_missing(self, *, is_complete: bool) -> None:
        transfer = self._transfer
        digests = [b""] * transfer.layout.count
        differing: list[int] = []

        async def send_block(index: int) -> None:
            data, digests[index] = await self._read(index)
            # A damaged copy must not replace a good block.
            if is_complete and self._present.get(index, digests[index]) != digests[index]:
                differing.append(index)
            else:
                await self._send(index, digests[index], data)
            self._meter.add(len(data))

        await transfer.each_block(send_block)
        listed = b"".join(digests)
        self._require_intact(listed)
        for index in differing:  # this copy is intact, so the stored blocks that differ are wrong
            await self._send(index, digests[index], (await self._read(index))[0])
        await self._send(transfer.layout.count, transfer.root, listed)

    async def _read(self, index: int) -> tuple[memoryview, bytes]:
        return await self._transfer.in_thread(self._read_block, self._transfer, index)

    def _require_intact(self, listed: bytes) -> None:
        layout = self._transfer.layout
        if layout.digest(layout.count, listed) != self._transfer.root:
            raise _damaged(self._path)

    async def _send(self, index: int, digest: bytes, data: bytes | memoryview) -> None:
        if self._present.get(index) == digest:
            with suppress(RefusedError, StateError):
                if self._verify:
                    await self._transfer.read(index, digest)
                return
        await self._transfer.write(index, digest, data)
        if self._verify:
            await self._transfer.read(index, digest)


async def pull(store: Store, name: str, out: Path, *, connections: int, progress: ProgressCallback) -> DataSet:
    """Download a data set into the new sealed file ``out``, which appears when it is complete."""
    await asyncio.to_thread(_require_new, out)
    entry = await store.meant(name)
    header, file = entry.header, out.with_name(f".{out.name}.download")
    meter = _Meter(progress, Stage.DOWNLOAD, header)
    with _using(out), _unfinished(file) as earlier:
        async with _transfer(store, header, connections, meter) as transfer:
            layout = transfer.layout
            digests = transfer.expect(await transfer.read(layout.count, transfer.root))

            async def one(index: int) -> None:
                at = len(MAGIC) + index * BLOCK_BYTES
                if at >= earlier or (await transfer.in_thread(_read, file, transfer, index))[1] != digests[index]:
                    await transfer.in_thread(_write, file, await transfer.read(index, digests[index]), at)
                meter.add(layout.size(index))

            await transfer.each_block(one)
            await transfer.in_thread(_publish, file, header, out)
    return entry.facts


async def start_of_body(store: Store, header: DataSetHeader) -> bytes:
    """The first bytes of the stored body, which commit to its key. They are verified with the data set's digest."""
    async with _transfer(store, header, 1, _Meter(silent, Stage.DOWNLOAD, header)) as transfer:
        digests = transfer.expect(await transfer.read(transfer.layout.count, transfer.root))
        return bytes((await transfer.read(0, digests[0]))[:HEADER_BYTES])


class _Meter:
    """Reports the progress of a transfer, and each new reason why it is delayed."""

    def __init__(self, progress: ProgressCallback, stage: Stage, header: DataSetHeader) -> None:
        self._progress, self._stage, self._total = progress, stage, header.description.body_size
        self._done, self._said = 0, ""

    def add(self, count: int) -> None:
        self._done += count
        self._progress(Progress(self._stage, self._done, self._total))

    def waits(self, error: KeyquorumError) -> None:
        if error.message != self._said:
            self._said = error.message
            _LOG.warning("The %s is delayed: %s (%s)", self._stage, error.message, error.actual or error.reason)
        self._progress(Progress(self._stage, self._done, self._total, error.message))


def _transfer(store: Store, header: DataSetHeader, connections: int, meter: _Meter) -> BlockTransfer:
    if not 1 <= connections <= _MAX_CONNECTIONS:
        raise MalformedError(
            Reason.MALFORMED, "invalid number of connections", expected=f"1…{_MAX_CONNECTIONS}", actual=connections
        )
    return BlockTransfer(store.connection, header, store.connection.backoff, meter.waits, connections=connections)


def _read(path: Path, transfer: BlockTransfer, index: int) -> tuple[memoryview, bytes]:
    """A block of the file, and its digest. Each thread opens the file itself, because Windows has no ``pread``."""
    with path.open("rb") as file:
        file.seek(len(MAGIC) + index * BLOCK_BYTES)
        data = transfer.buffer()[: transfer.layout.size(index)]
        data = data[: fill(file, data)]
    return data, transfer.layout.digest(index, data)


def _write(path: Path, data: bytes | memoryview, at: int) -> None:
    """Write a block at this position. It may change ``data``."""
    with open(path, "r+b", opener=open_unfollowed) as file:
        file.seek(at)
        block, head = memoryview(data), -at % PAGE
        if not block.readonly and 0 < head < len(block):
            file.write(block[:head])
            block[:-head] = block[head:]  # the rest begins at a page of the file, and now also at one of the memory
            block = block[:-head]
        write_uncached(file, block)
        if hasattr(os, "posix_fadvise"):  # Linux then starts to write, so that the final sync is short
            os.posix_fadvise(file.fileno(), at, len(data), os.POSIX_FADV_DONTNEED)


def _publish(path: Path, header: DataSetHeader, out: Path) -> None:
    size = header.description.body_size
    with open(path, "r+b", opener=open_unfollowed) as file:
        file.write(MAGIC)
        file.seek(len(MAGIC) + size)
        file.write(trailer(header.encoded, size))
        file.truncate()
        os.fsync(file.fileno())
    _require_new(out)
    publish(path, out, move="rename")  # removable disks often have no hard links


def _require_new(out: Path) -> None:
    if os.path.lexists(out):
        raise StateError(
            Reason.EXISTS, f"{out} already exists", expected="a new file", next_step="Move or rename it first."
        )


@contextmanager
def _unfinished(path: Path) -> Iterator[int]:
    """Reserve the file of a download. Yields the size that earlier attempts gave it."""
    with exclusive(path, "keyquorum data pull"):
        with suppress(FileExistsError):
            path.touch(mode=0o600, exist_ok=False)
        yield path.lstat().st_size
    path.with_name(path.name + ".lock").unlink(missing_ok=True)


@contextmanager
def _using(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UnavailableError(
            Reason.NOT_FOUND if isinstance(error, FileNotFoundError) else Reason.STORAGE,
            f"{path} can't be read or written",
            actual=error.strerror,
            next_step="Correct this and repeat the command. It continues where it stopped.",
        ) from None


def _damaged(path: Path) -> RefusedError:
    return RefusedError(
        Reason.DIGEST,
        f"{path} has changed since it was sealed",
        next_step="Push an intact copy. Only the blocks that differ are uploaded again.",
    )
