"""Copies sealed files to the store and back, in parallel blocks.

Both continue after any interruption, and need no record of their own for that: a block is skipped if the other side has
one with the same digest.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Final

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import DataSet, Store
from keyquorum.files.atomic import sync_file
from keyquorum.progress import Progress, ProgressCallback, Stage
from keyquorum_core.datasets.body import BLOCK_BYTES, MAGIC, trailer
from keyquorum_core.datasets.header import Header
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_protos.wire.blocks.layout import split_digests
from keyquorum_protos.wire.blocks.transfer import Transfer

__all__ = ["pull", "push"]

_MAX_CONNECTIONS: Final = 64
_LOG = logging.getLogger("keyquorum")


async def push(store: Store, path: Path, *, connections: int, verify: bool, progress: ProgressCallback) -> DataSet:
    """Upload the blocks that the store lacks. With ``verify``, also read each block back, and replace changed ones."""
    with _using(path), FileIO(path) as file:
        header = await asyncio.to_thread(read_sealed, file)
        meter = _Meter(progress, Stage.UPLOAD, header)
        async with _transfer(store, header, connections, meter) as transfer:
            layout = transfer.layout
            complete = (await store.announce(header)).facts.complete
            present = await store.blocks(header)
            digests = [b""] * layout.count
            differing: list[int] = []

            async def send(index: int, digest: bytes, data: bytes) -> None:
                if present.get(index) == digest:
                    with suppress(RefusedError, StateError):
                        if verify:
                            await transfer.read(index, digest)
                        return
                elif complete and index in present:  # a damaged copy must not replace a good block
                    differing.append(index)
                    return
                await transfer.write(index, digest, data)
                if verify:
                    await transfer.read(index, digest)

            async def one(index: int) -> None:
                data, digests[index] = await transfer.in_thread(_read, file, transfer, index)
                await send(index, digests[index], data)
                meter.add(len(data))

            await transfer.each_block(one)
            listed = b"".join(digests)
            if layout.digest(layout.count, listed) != transfer.root:
                raise _damaged(path)
            complete = False  # this copy is intact, so the stored blocks that differ are wrong
            for index in differing:
                await send(index, digests[index], (await transfer.in_thread(_read, file, transfer, index))[0])
            await send(layout.count, transfer.root, listed)
    return (await store.complete(header)).facts


async def pull(store: Store, name: str, out: Path, *, connections: int, progress: ProgressCallback) -> DataSet:
    """Download a data set into the new sealed file ``out``, which appears when it is complete."""
    if await asyncio.to_thread(os.path.lexists, out):
        raise StateError(Reason.EXISTS, f"{out} already exists", expected="a new file", next_step="Move it away first.")
    entry = await store.get(name)
    header, unfinished = entry.header, out.with_name(f".{out.name}.download")
    meter = _Meter(progress, Stage.DOWNLOAD, header)
    with _using(out), _exclusive(unfinished) as file:
        async with _transfer(store, header, connections, meter) as transfer:
            layout = transfer.layout
            digests = split_digests(await transfer.read(layout.count, transfer.root))
            earlier = os.fstat(file.fileno()).st_size

            async def one(index: int) -> None:
                at = len(MAGIC) + index * BLOCK_BYTES
                if at >= earlier or (await transfer.in_thread(_read, file, transfer, index))[1] != digests[index]:
                    await transfer.in_thread(_write, file, await transfer.read(index, digests[index]), at)
                meter.add(layout.size(index))

            await transfer.each_block(one)
            await transfer.in_thread(_publish, file, header, unfinished, out)
    return entry.facts


class _Meter:
    """Reports the progress of a transfer, and each new reason why it is delayed."""

    def __init__(self, progress: ProgressCallback, stage: Stage, header: Header) -> None:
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


def _transfer(store: Store, header: Header, connections: int, meter: _Meter) -> Transfer:
    if not 1 <= connections <= _MAX_CONNECTIONS:
        raise MalformedError(
            Reason.MALFORMED, "invalid number of connections", expected=f"1…{_MAX_CONNECTIONS}", actual=connections
        )
    return Transfer(store.connection, header, store.connection.backoff, meter.waits, connections=connections)


def _read(file: FileIO, transfer: Transfer, index: int) -> tuple[bytes, bytes]:
    """A block of the file, and its digest."""
    data = os.pread(file.fileno(), transfer.layout.size(index), len(MAGIC) + index * BLOCK_BYTES)
    return data, transfer.layout.digest(index, data)


def _write(file: FileIO, data: bytes, at: int) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(file.fileno(), memoryview(data)[done:], at + done)
    if hasattr(os, "posix_fadvise"):  # Linux then starts to write, so that the final sync is short
        os.posix_fadvise(file.fileno(), at, done, os.POSIX_FADV_DONTNEED)


def _publish(file: FileIO, header: Header, unfinished: Path, out: Path) -> None:
    size = header.description.body_size
    file.truncate(len(MAGIC) + size)
    _write(file, MAGIC, 0)
    _write(file, trailer(header.encoded, size), len(MAGIC) + size)
    os.fsync(file.fileno())
    os.link(unfinished, out)
    unfinished.unlink()
    sync_file(out.parent)


@contextmanager
def _exclusive(path: Path) -> Iterator[FileIO]:
    with FileIO(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600), "r+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StateError(Reason.STATE, f"another process is writing {path}") from None
        if os.fstat(file.fileno()).st_nlink != 1:  # after a crash in _publish
            raise StateError(Reason.EXISTS, f"{path} is a link to another file", next_step="Delete it.")
        yield file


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
