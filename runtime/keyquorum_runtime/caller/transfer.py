"""Moves one artifact of a job to or from the coordinator's store.

An artifact of more than one block goes directly to or from the store, if the coordinator signs URLs for it. A small one
needs fewer round trips in the coordinator's streams, and these also continue where the direct way fails.

A transfer has no time limit, but it is cancelled if it stalls. The store is not trusted: an upload succeeds only if the
store reports the size and the digest that were sent, and a download must have those that were signed.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Final, Protocol, cast

import grpc
import grpc.aio

from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import APART_KINDS, NO_DIGEST
from keyquorum_core.times import duration
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.blocks.direct import DETOUR_SECONDS
from keyquorum_runtime.caller.blocks import DetourError, read_blocks, write_blocks
from keyquorum_runtime.caller.connection import CoordinatorConnection
from keyquorum_runtime.rpc.read_ahead import ahead
from keyquorum_runtime.rpc.retry import Backoff, insist
from keyquorum_runtime.rpc.sending import answer_to
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified, hint, to_verify

_PIECE_BYTES: Final = 1 << 20
_AHEAD: Final = 4  # pieces that are prepared while earlier ones are sent

Waits = Callable[[KeyquorumError], None]
"""Called with the reason, each time before a transfer waits and is tried again."""


class Pieces(Protocol):
    """Ciphertext of ``size`` bytes to upload."""

    size: int

    @property
    def sha256(self) -> bytes:
        """The digest, at the latest when the last piece was read."""

    def piece(self, offset: int) -> bytes | memoryview:
        """At most 1 MiB from ``offset`` on. It blocks, and is called in a thread."""


class _SourceError(Exception):
    """Wraps an error on this machine. Another attempt would not help."""


class ArtifactTransfer:
    """One upload or download, with all its attempts. An attempt ends after ``stall_seconds`` without a message."""

    def __init__(
        self,
        connection: CoordinatorConnection,
        job_id: str,
        kind: str,
        *,
        backoff: Backoff,
        waits: Waits,
        stall_seconds: float,
        seat: str = "",
    ) -> None:
        self._connection = connection
        self._job_id = job_id
        self._kind = kind
        self._seat = seat
        self._backoff = backoff
        self._waits = waits
        self._stall_seconds = stall_seconds
        self._last = self._direct_from = 0.0

    async def upload(self, source: Pieces, attempt: Callable[[], Awaitable[pb.ArtifactState]]) -> None:
        """Repeat ``attempt``, which chooses where to continue and calls :meth:`send`.

        Raises :class:`RefusedError` (``ARTIFACT``) if the store reports other data, and the last error of ``attempt``.
        """
        try:
            state = await insist(attempt, self._backoff, self._waits)
        except _SourceError as error:
            raise (error.__cause__ or error) from None
        size, sha256 = source.size, source.sha256
        if not (state.complete and state.size == size and sha256 and hmac.compare_digest(state.sha256, sha256)):
            raise RefusedError(
                Reason.ARTIFACT,
                f"the store reports a different {self._kind} than the one that was uploaded",
                expected=f"{size} bytes, SHA-256 {sha256.hex()}",
                actual=f"{state.size} bytes, SHA-256 {state.sha256.hex()[:64]}",
                details={"job": self._job_id, "kind": self._kind},
            )

    async def send(
        self, source: Pieces, offset: int, sending: Callable[[int], None] = lambda offset: None
    ) -> pb.ArtifactState:
        """Send everything from ``offset`` on in one call. Raises :class:`grpc.aio.AioRpcError`, and ``TIMEOUT``."""
        if offset == 0 and self._goes_directly(source.size):

            async def block(at: int) -> list[bytes | memoryview]:
                sending(at)
                return await _read(_block, source, self._kind, at)

            request = pb.PlaceBlocksRequest(job_id=self._job_id, kind=self._kind, size=source.size, seat=self._seat)
            try:
                return await write_blocks(self._connection, request, block, lambda: source.sha256)
            except DetourError as error:
                self._direct_from = time.monotonic() + max(DETOUR_SECONDS, self._stall_seconds)
                if error.begun:  # the next attempt asks where to continue
                    raise error.why or UnavailableError(Reason.UNAVAILABLE, "the upload of blocks broke off") from None
        return await self._watch(self._send(source, offset, sending))

    def _goes_directly(self, size: int) -> bool:
        return size > BLOCK_BYTES and time.monotonic() >= self._direct_from

    async def _send(self, source: Pieces, offset: int, sending: Callable[[int], None]) -> pb.ArtifactState:
        call = self._connection.artifacts.Upload()

        async def write(offset: int) -> None:
            start = pb.UploadStart(job_id=self._job_id, kind=self._kind, offset=offset, seat=self._seat)
            await call.write(pb.UploadChunk(start=start))
            async with ahead(_pieces(source, self._kind, offset), _AHEAD) as pieces:
                async for data in pieces:
                    sending(offset)
                    await call.write(pb.UploadChunk(data=data))
                    offset += len(data)
                    self._moved()
            await call.write(pb.UploadChunk(finish=pb.UploadFinish(size=source.size, sha256=source.sha256)))
            await call.done_writing()

        return hint(as_unverified(await answer_to(call, lambda: write(offset))))

    async def download(self, size: int, sha256: bytes, signer: str, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass exactly ``size`` bytes to ``write``. They are verified only when this returns.

        ``signer`` names who signed size and digest, such as ``the owner``. Raises :class:`RefusedError`: ``ARTIFACT``
        for another length, ``DIGEST`` for other bytes. Raises the last error if no attempt succeeds in time.
        """
        connection, kind = self._connection, self._kind
        digest, hashed = hashlib.sha256(), not (kind in APART_KINDS and sha256 == NO_DIGEST)
        got = 0

        def wrong_size(actual: str) -> RefusedError:
            message = f"the store sent a {kind} of a different size than {signer} signed"
            return RefusedError(Reason.ARTIFACT, message, expected=f"{size} bytes", actual=actual)

        def check_digest() -> None:
            if hashed and not hmac.compare_digest(digest.digest(), sha256):
                raise RefusedError(
                    Reason.DIGEST,
                    f"the store sent a different {kind} than {signer} signed",
                    expected=sha256.hex(),
                    actual=digest.hexdigest(),
                    details={"job": self._job_id, "kind": kind},
                )

        async def take(data: bytes) -> None:
            nonlocal got
            got += len(data)
            if got > size:
                raise wrong_size(f"more than {size} bytes")
            if hashed and len(data) > _PIECE_BYTES:
                await asyncio.to_thread(digest.update, data)
            elif hashed:
                digest.update(data)
            if got == size:  # a reader never gets the end of other bytes
                check_digest()
            await write(data)
            self._backoff.reset()

        async def attempt() -> None:
            if self._goes_directly(size - got):
                try:
                    async with aclosing(read_blocks(connection, self._job_id, kind, got, size)) as blocks:
                        async for block in blocks:
                            await take(cast(bytes, block))  # every reader takes a view as well
                except DetourError:
                    self._direct_from = time.monotonic() + DETOUR_SECONDS
                else:
                    return
            request = pb.DownloadRequest(job_id=self._job_id, kind=kind, offset=got)
            try:
                async with aclosing(connection.stream(connection.artifacts.Download, request)) as chunks:
                    while data := await self._watch(_next(chunks)):
                        await take(data)
            except grpc.aio.AioRpcError as error:
                raise connection.fault(error) from None

        if size:
            await insist(attempt, self._backoff, self._waits)
        if got < size:
            raise wrong_size(f"{got} bytes")
        check_digest()

    def _moved(self) -> None:
        """Note that a message was transferred."""
        self._last = asyncio.get_running_loop().time()

    async def _watch[Value](self, call: Awaitable[Value]) -> Value:
        """Wait for the call's result. If it stalls, cancel it and raise :class:`UnavailableError` (``TIMEOUT``)."""
        self._moved()
        pending = asyncio.ensure_future(call)
        try:
            while not pending.done():
                left = self._last + self._stall_seconds - asyncio.get_running_loop().time()
                if left <= 0:
                    raise UnavailableError(
                        Reason.TIMEOUT,
                        f"the transfer of the {self._kind} has stalled",
                        expected=f"some data within {duration(self._stall_seconds)}",
                        actual="nothing",
                        next_step="Try again. The transfer continues where it stopped.",
                    )
                await asyncio.wait((pending,), timeout=left)
            return await pending
        finally:
            if not pending.done():
                pending.cancel()
                await asyncio.wait((pending,), timeout=1.0)


async def _pieces(source: Pieces, kind: str, offset: int) -> AsyncIterator[bytes]:
    while offset < source.size:
        data = await _read(_piece, source, kind, offset)
        offset += len(data)
        yield bytes(data)


async def _read[Value](read: Callable[[Pieces, str, int], Value], source: Pieces, kind: str, offset: int) -> Value:
    try:
        return await asyncio.to_thread(read, source, kind, offset)
    except KeyquorumError as error:
        raise _SourceError from error


def _piece(source: Pieces, kind: str, offset: int) -> bytes | memoryview:
    if not (data := source.piece(offset)):
        raise UnavailableError(
            Reason.STORAGE, f"the {kind} ended early", expected=f"{source.size} bytes", actual=offset
        )
    return data


def _block(source: Pieces, kind: str, offset: int) -> list[bytes | memoryview]:
    pieces, end = [], min(source.size, offset + BLOCK_BYTES)
    while offset < end:
        pieces.append(_piece(source, kind, offset)[: end - offset])
        offset += len(pieces[-1])
    return pieces


async def _next(chunks: AsyncIterator[UnverifiedValue[pb.DownloadChunk]]) -> bytes:
    """The next data. Empty at the end."""
    async for chunk in chunks:
        if data := to_verify(chunk).data:  # each access copies it
            return data
    return b""
