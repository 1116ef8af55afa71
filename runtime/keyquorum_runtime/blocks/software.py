"""Writes and reads the blocks of an owner's software (docs/spec/software.md).

As for a data set, a block goes directly to or from the store if that works, and otherwise through the coordinator.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator, Callable
from typing import Final

from keyquorum_core.datasets.software import SoftwareBlock, block_path, digest_of
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import SMALL_BYTES
from keyquorum_protos.v1 import software_pb2 as pb
from keyquorum_protos.v1.software_pb2_grpc import SoftwareStub
from keyquorum_runtime.blocks.direct import BLOCK_SECONDS, DETOUR_SECONDS, Direct
from keyquorum_runtime.blocks.layout import PIECE_BYTES
from keyquorum_runtime.blocks.transfer import Coordinator, insist_on
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.sending import answer_to
from keyquorum_runtime.rpc.unverified import as_unverified, hint, ignored, to_verify

LANES: Final = 4
"""The number of blocks that are on their way at the same time."""


class SoftwareTransfer(Direct):
    """Use it in an ``async with`` block. An owner names its reserved list in ``listed``, and a worker its job.

    ``patience`` makes the pauses between the attempts for one block, and ``waits`` gets the reason for each."""

    def __init__(
        self,
        coordinator: Coordinator,
        owner: str,
        patience: Callable[[], Backoff],
        waits: Callable[[KeyquorumError], None],
        *,
        listed: str = "",
        job_id: str = "",
    ) -> None:
        super().__init__(LANES + 1)
        self._coordinator = coordinator
        self._stub = SoftwareStub(coordinator.channel)
        self._owner = owner
        self._patience = patience
        self._waits = waits
        self._listed = listed
        self._job_id = job_id
        self._direct_from = 0.0

    async def write(self, block: SoftwareBlock, ciphertext: bytes) -> None:
        """Raises the coordinator's refusal, or the last error when ``patience`` allows no more attempts."""

        async def pieces() -> AsyncIterator[pb.SoftwarePiece]:
            yield pb.SoftwarePiece(block=self._name(block))
            for at in range(0, len(ciphertext), PIECE_BYTES):
                yield pb.SoftwarePiece(data=ciphertext[at : at + PIECE_BYTES])

        async def attempt() -> None:
            if await self._direct(block, ciphertext) is None:
                ignored(as_unverified(await answer_to(self._stub.Write(pieces(), timeout=BLOCK_SECONDS))))

        await insist_on(self._coordinator, attempt, self._patience(), self._waits)

    async def read(self, block: SoftwareBlock) -> bytes | memoryview:
        """The ciphertext with the block's digest. Raises ``DIGEST``, ``NOT_FOUND``, and as :meth:`write`."""

        async def attempt() -> bytes | memoryview:
            for way in (self._direct, self._relayed):
                data = await way(block)
                if data is not None and await self.in_thread(digest_of, data) == block.digest:
                    return data
            raise RefusedError(Reason.DIGEST, "the coordinator has changed a block of the job's software")

        return await insist_on(self._coordinator, attempt, self._patience(), self._waits)

    def _name(self, block: SoftwareBlock) -> pb.SoftwareBlockName:
        return pb.SoftwareBlockName(digest=block.digest, list=self._listed, job_id=self._job_id)

    async def _relayed(self, block: SoftwareBlock) -> bytes | None:
        pieces, left = [], block.size
        call = self._stub.Read(self._name(block), timeout=BLOCK_SECONDS)
        try:
            async for piece in call:
                pieces.append(piece.data)
                left -= len(pieces[-1]) or 1
                if left < 0:
                    return None
        finally:
            call.cancel()
        return to_verify(as_unverified(b"".join(pieces)))

    async def _direct(self, block: SoftwareBlock, ciphertext: bytes | None = None) -> bytes | memoryview | None:
        """The store's answer, or None if the block has to go through the coordinator."""
        if block.size <= SMALL_BYTES or time.monotonic() < self._direct_from:
            return None
        located: pb.LocateSoftwareResponse = await self._stub.Locate(self._name(block), timeout=60)
        if not (url := hint(as_unverified(located)).url):
            self._direct_from = math.inf if self._job_id else 0.0  # an owner gets no URL for a stored block either
            return None
        path = block_path(self._owner, block.digest)
        try:
            return await self.exchange(self._coordinator.store_url(url), path, block.size, ciphertext)
        except UnavailableError:
            self._direct_from = time.monotonic() + DETOUR_SECONDS
            return None
