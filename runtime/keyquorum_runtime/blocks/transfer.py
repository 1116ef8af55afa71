"""Reads and writes the blocks of one data set, several at a time.

A block goes directly to or from the object store if the coordinator signs a URL for it. If it does not, or if that way
fails, the block goes through the coordinator. So only the coordinator has to distinguish a lost block from a store that
cannot be reached, and machines without a route to the store work too.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Final, Protocol

import grpc.aio

from keyquorum_core.datasets.body import segments_of
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import SMALL_BYTES
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from keyquorum_runtime.blocks.direct import BLOCK_SECONDS, DETOUR_SECONDS, Direct
from keyquorum_runtime.blocks.layout import PIECE_BYTES, BlockLayout, split_digests
from keyquorum_runtime.blocks.read_urls import ReadUrls
from keyquorum_runtime.blocks.write_urls import WriteUrls
from keyquorum_runtime.rpc.retry import Backoff, insist
from keyquorum_runtime.rpc.sending import answer_to
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified, hint, ignored, to_verify

type _Exchange[T] = Callable[[str, str, int], Awaitable[T]]
"""Moves a block. It gets the URL, the object's path and its size."""

CONNECTIONS: Final = 8
"""The default number of blocks that are on their way at the same time. One more is in memory."""


class Coordinator(Protocol):
    """A client's or worker's connection."""

    @property
    def channel(self) -> grpc.aio.Channel: ...
    def store_url(self, url: str) -> str: ...
    def error(self, error: grpc.aio.AioRpcError) -> KeyquorumError: ...
    def transient(self, error: grpc.aio.AioRpcError) -> bool: ...


class DescribedBody(Protocol):
    """The header of a data set, signed or not."""

    @property
    def description(self) -> DataSetDescription: ...
    @property
    def digest(self) -> str: ...


async def insist_on[T](
    coordinator: Coordinator,
    attempt: Callable[[], Awaitable[T]],
    backoff: Backoff,
    waits: Callable[[KeyquorumError], None],
) -> T:
    """As :func:`insist`, for an attempt that calls the coordinator."""

    async def typed() -> T:
        try:
            return await attempt()
        except grpc.aio.AioRpcError as error:
            meant = coordinator.error(error)
            if coordinator.transient(error) and not isinstance(meant, UnavailableError):
                meant = UnavailableError(Reason.UNAVAILABLE, meant.message, actual=meant.actual)
            raise meant from None

    return await insist(typed, backoff, waits)


class BlockTransfer(Direct):
    """Use it in an ``async with`` block, whose end waits for its threads.

    ``patience`` makes the pauses between the attempts for one block. ``waits`` gets the reason for each pause or
    detour. Workers name their job in ``job_id``."""

    def __init__(
        self,
        coordinator: Coordinator,
        header: DescribedBody,
        patience: Callable[[], Backoff],
        waits: Callable[[KeyquorumError], None],
        *,
        connections: int = CONNECTIONS,
        job_id: str = "",
    ) -> None:
        self.layout = BlockLayout(header.digest, header.description.body_size, header.description.block_hash)
        self.root = bytes.fromhex(header.description.body_sha256)
        """The digest of the list of blocks."""
        self.is_small = header.description.body_size <= SMALL_BYTES
        """Whether the data set is written through the coordinator, which takes fewer round trips than signed URLs."""
        self._name = header.description.name
        self._coordinator = coordinator
        self._stub = DataStoreStub(coordinator.channel)
        self._patience = patience
        self._waits = waits
        self._job_id = job_id
        self._write_urls = WriteUrls(self._locate, min(connections // 2, 8))
        self._connections = asyncio.Semaphore(connections)
        # With one more thread, no connection is idle while a block is hashed, or on its way to disk.
        super().__init__(connections + 1, self.layout.body_size)
        self._direct_from = 0.0
        self._urls = ReadUrls(self._locate, self._block, ())

    async def __aexit__(self, *how: object) -> None:
        self._urls.close()
        await super().__aexit__(*how)

    def expect(self, listed: bytes | memoryview) -> list[bytes]:
        """The digests in the verified list of blocks. From now on, reads ask for many URLs in one call."""
        digests = split_digests(listed)
        self._urls = ReadUrls(self._locate, self._block, digests)
        return digests

    async def each_block(self, work: Callable[[int], Awaitable[None]]) -> None:
        """Run ``work`` for each block of the body, several at a time. The first error ends all of them."""
        await self.for_each(self.layout.count, work)

    async def write(self, index: int, digest: bytes, data: bytes | memoryview) -> None:
        """Store a block. Raises the coordinator's refusal, or the last error when ``patience`` allows no more
        attempts."""
        block = self._block(index, digest)

        async def pieces() -> AsyncIterator[pb.BlockPiece]:
            yield pb.BlockPiece(block=block)
            for at in range(0, len(data), PIECE_BYTES):
                yield pb.BlockPiece(data=bytes(data[at : at + PIECE_BYTES]))

        async def attempt() -> None:
            async with self._connections:
                if self.is_small or await self._direct(block, partial(self.exchange, data=[data]), write=True) is None:
                    ignored(as_unverified(await answer_to(self._stub.Write(pieces(), timeout=BLOCK_SECONDS))))

        await self._insist(attempt)

    async def read(self, index: int, digest: bytes) -> bytes | memoryview:
        """The block with this digest. Raises ``DIGEST`` if the store has changed it, ``NOT_FOUND`` if it has lost it,
        and the errors of :meth:`write`."""

        def verified(data: bytes | memoryview) -> tuple[bytes | memoryview] | None:
            return (data,) if self.layout.digest(index, data) == digest else None

        async def fetch(url: str, path: str, size: int) -> tuple[bytes | memoryview] | None:
            return await self._connected(lambda connection: verified(connection.exchange(url, path, size, None)))

        return await self._read(index, digest, fetch, verified)

    async def read_with[T](self, index: int, digest: bytes, use: Callable[[Iterator[memoryview]], T]) -> T:
        """Like :meth:`read` for a block of the body, but returns what ``use`` makes of it while it arrives.

        ``use`` is called in a thread, for each attempt, as by :meth:`BlockLayout.verified`."""
        verified = partial(self.layout.verified, digest, use)
        fetch = partial(self.read_through, use=verified)
        return await self._read(index, digest, fetch, lambda data: verified(segments_of(data)))

    async def _read[T](
        self, index: int, digest: bytes, fetch: _Exchange[tuple[T] | None], verified: Callable[[bytes], tuple[T] | None]
    ) -> T:
        block = self._block(index, digest)

        async def attempt() -> T:
            async with self._connections:
                if found := await self._direct(block, fetch):
                    return found[0]
                data = await self._relayed(block)
            if data is not None and (found := await self.in_thread(verified, to_verify(data))):
                return found[0]
            raise RefusedError(
                Reason.DIGEST,
                f"the store has changed block {index} of data set {self._name}",
                expected=digest.hex(),
                next_step="Its owner repairs it with `keyquorum data push --verify FILE`.",
            )

        return await self._insist(attempt)

    def _block(self, index: int, digest: bytes) -> pb.BlockName:
        return pb.BlockName(data_set=self.layout.data_set, index=index, digest=digest, job_id=self._job_id)

    async def _locate(self, request: pb.LocateBlockRequest) -> pb.LocateBlockResponse:
        located: pb.LocateBlockResponse = await self._stub.Locate(request, timeout=60)
        return hint(as_unverified(located))

    async def _insist[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        return await insist_on(self._coordinator, attempt, self._patience(), self._waits)

    async def _relayed(self, block: pb.BlockName) -> UnverifiedValue[bytes] | None:
        pieces, left = [], self.layout.size(block.index)
        call = self._stub.Read(block, timeout=BLOCK_SECONDS)
        try:
            async for piece in call:
                pieces.append(piece.data)
                left -= len(pieces[-1]) or 1
                if left < 0:
                    return None
        finally:
            call.cancel()
        return as_unverified(b"".join(pieces))

    async def _direct[T](self, block: pb.BlockName, exchange: _Exchange[T], *, write: bool = False) -> T | None:
        """The store's answer, or None if the block has to go through the coordinator."""
        if time.monotonic() < self._direct_from:
            return None
        request = pb.LocateBlockRequest(block=block, write=write, sends_check=True)
        known = await (self._write_urls.of(block) if write else self._urls.of(block.index))
        url = known or (await self._locate(request)).url
        if not url:
            self._direct_from = math.inf
            return None
        path, size = self.layout.path(block.index, block.digest), self.layout.size(block.index)
        try:
            return await exchange(self._coordinator.store_url(url), path, size)
        except UnavailableError as error:
            if time.monotonic() >= self._direct_from:
                self._waits(error)
            self._direct_from = time.monotonic() + DETOUR_SECONDS
            return None
