"""Transfers ciphertext to and from the coordinator's store. A broken transfer continues where it stopped.

It is repeated until the job's time window ends, also if the store is full, refuses access or does not answer.

The store is not trusted. A download must have the size and the digest that the owner signed. An upload is complete only
when the store reports the size and the digest that were sent.
"""

from __future__ import annotations

import asyncio
import io
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, BinaryIO

import grpc.aio

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_gpu_worker.cluster.connection import PATIENCE_SECONDS, CoordinatorLink
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.caller.transfer import ArtifactTransfer, Waits
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import hint

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

CHUNK_BYTES = 1 << 20
_STALL_SECONDS = 600.0
_QUEUED_CHUNKS = 4


def patient(until: float) -> Backoff:
    """Pauses between attempts until the unix time ``until``, the end of the job's time window."""
    return Backoff(PATIENCE_SECONDS, until=until, longest=30.0)


class ChunkSource(io.RawIOBase):
    """Passes data from an event loop or a thread to a blocking reader in another thread, through a short queue."""

    def __init__(self) -> None:
        self._queue: queue.Queue[bytes | BaseException] = queue.Queue(_QUEUED_CHUNKS)
        self._left = memoryview(b"")
        self._ended = False
        self._closed = False

    def feed(self, item: bytes | BaseException) -> bool:
        """Pass on a chunk, or ``b""`` for the end, or the error that broke the transfer.

        This blocks while the queue is full. Returns False if the reader has stopped.
        """
        while not self._closed:
            try:
                self._queue.put(item, timeout=0.1)
            except queue.Full:
                continue
            return True
        return False

    def close(self) -> None:
        """Tell the other thread that the reader has stopped."""
        self._closed = True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        while not len(self._left) and not self._ended:
            item = self._queue.get()
            if isinstance(item, BaseException):
                self._ended = True
                raise item
            self._ended = not item
            self._left = memoryview(item)
        out = memoryview(buffer).cast("B")[: len(self._left)]
        out[:], self._left = self._left[: len(out)], self._left[len(out) :]
        return len(out)


async def download_through[Read](
    link: CoordinatorLink,
    job_id: str,
    kind: str,
    size: int,
    sha256: bytes,
    consume: Callable[[ChunkSource], Read],
    *,
    until: float,
    waits: Waits,
) -> Read:
    """Download ``size`` bytes and pass them to ``consume`` in a thread. Returns its result after the digest is
    verified.

    Raises :class:`RefusedError`: ``ARTIFACT`` for a wrong length and ``DIGEST`` for wrong data. Also raises the errors
    of ``consume``, and the last error if the attempts do not succeed by the unix time ``until``.
    """
    transfer = ArtifactTransfer(link, job_id, kind, backoff=patient(until), waits=waits, stall_seconds=_STALL_SECONDS)
    source = ChunkSource()

    def reading() -> Read:
        try:
            return consume(source)
        finally:
            source.close()

    reader = asyncio.get_running_loop().run_in_executor(None, reading)
    try:
        await _fetch(transfer, size, sha256, source)
    except KeyquorumError as error:
        # The first error counts: the reader may have refused the data before the digest turned out to be wrong.
        if not await asyncio.to_thread(source.feed, error):
            return await reader
        try:
            await reader
        except KeyquorumError as consumed:
            raise consumed from None
        raise
    except BaseException:
        source.feed(UnavailableError(Reason.UNAVAILABLE, "the transfer was stopped"))
        await asyncio.wait([reader])
        reader.exception()
        raise
    return await reader


class _ReaderStoppedError(Exception):
    """The reader has refused the data. Its own error is reported."""


async def _fetch(transfer: ArtifactTransfer, size: int, sha256: bytes, source: ChunkSource) -> None:
    async def feed(data: bytes) -> None:
        if not await asyncio.to_thread(source.feed, data):
            raise _ReaderStoppedError

    with suppress(_ReaderStoppedError):
        await transfer.download(size, sha256, "the owner", feed)
        await feed(b"")


async def upload(
    link: CoordinatorLink,
    job_id: str,
    kind: str,
    source: BinaryIO,
    size: int,
    sha256: bytes,
    *,
    until: float,
    waits: Waits,
    seat: str = "",
) -> None:
    """Upload ``size`` bytes of ``source``, which must be seekable. This replaces the data of an earlier worker.
    ``seat`` is empty for a job on one machine.

    Raises :class:`RefusedError` (``ARTIFACT``) if the store reports a different size or digest, other refusals of the
    coordinator, and the last error if the attempts do not succeed by the unix time ``until``.
    """
    backoff = patient(until)
    transfer = ArtifactTransfer(
        link, job_id, kind, backoff=backoff, waits=waits, stall_seconds=_STALL_SECONDS, seat=seat
    )
    pieces = _File(source, size, sha256)
    furthest = -1

    async def attempt() -> pb.ArtifactState:
        nonlocal furthest
        offset = 0
        if furthest >= 0:
            request = pb.StatArtifactRequest(job_id=job_id, kind=kind)
            stored = hint(await link.unary(link.artifacts.Stat, request))
            # If all data is stored, continuing at its end makes the store check it.
            offset = stored.committed if stored.committed <= size else 0
            if offset > furthest:
                backoff.reset()
        furthest = max(furthest, offset)
        while True:
            try:
                return await transfer.send(pieces, offset)
            except grpc.aio.AioRpcError as error:
                refusal = link.error(error)
                # The stored data before the offset is from an earlier worker, whose ciphertext is different.
                if refusal.reason not in (Reason.DIGEST, Reason.STATE) or offset == 0:
                    raise refusal from None
                offset = 0

    await transfer.upload(pieces, attempt)


class _File:
    """Ciphertext in memory or in a local file."""

    def __init__(self, file: BinaryIO, size: int, sha256: bytes) -> None:
        self._file = file
        self.size = size
        self.sha256 = sha256
        self._lock = threading.Lock()  # the thread of a broken attempt may still be reading

    def piece(self, offset: int) -> bytes:
        with self._lock:
            self._file.seek(offset)
            return self._file.read(min(CHUNK_BYTES, self.size - offset))
