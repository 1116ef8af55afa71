"""The gRPC service ``Software``. An owner writes only its own blocks, and a worker reads only those of its job."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from sqlalchemy import select

from keyquorum_coordinator.jobs.admission import facts_of
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.services import store as services
from keyquorum_coordinator.software.store import SoftwareStore
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.datasets.software import WRAPPED_SECRET_BYTES
from keyquorum_core.encoding.names import KEY_ID, check
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_protos.v1 import software_pb2 as pb
from keyquorum_protos.v1 import software_pb2_grpc as rpc
from keyquorum_runtime.blocks.layout import PIECE_BYTES
from keyquorum_runtime.rpc.guard import peer_of

_LIST_ID: Final = re.compile(r"[0-9a-f]{32}")
_WRITES: Final = 8  # blocks of one owner that are in memory at the same time
_MAX_PIECES: Final = 1024

Context = Any


class SoftwareService(rpc.SoftwareServicer):
    """``clock`` returns unix seconds."""

    def __init__(self, software: SoftwareStore, jobs: JobStore, clock: Callable[[], float]) -> None:
        self._software = software
        self._jobs = jobs
        self._clock = clock
        self._writing: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def Reserve(self, request: pb.ReserveSoftwareRequest, context: Context) -> pb.ReserveSoftwareResponse:
        return pb.ReserveSoftwareResponse(missing=await self._software.reserve(peer_of(context).name, request.list))

    async def Locate(self, request: pb.SoftwareBlockName, context: Context) -> pb.LocateSoftwareResponse:
        owner, _ = await self._allowed(request, context)
        write = peer_of(context).role == "owner"
        return pb.LocateSoftwareResponse(url=await self._software.url(owner, request.digest, write=write))

    async def Write(
        self, request_iterator: AsyncIterator[pb.SoftwarePiece], context: Context
    ) -> pb.WriteSoftwareResponse:
        messages = aiter(request_iterator)
        block = (await anext(messages, pb.SoftwarePiece())).block
        owner, left = await self._allowed(block, context)
        async with self._writing.setdefault(owner, asyncio.Semaphore(_WRITES)):
            pieces = []
            async for message in messages:
                pieces.append(message.data)
                left -= len(pieces[-1])
                if left < 0 or len(pieces) > _MAX_PIECES:
                    raise MalformedError(Reason.TOO_LARGE, "the block has too many bytes or pieces")
            await self._software.write(owner, block.digest, b"".join(pieces))
        return pb.WriteSoftwareResponse()

    async def Read(self, request: pb.SoftwareBlockName, context: Context) -> AsyncIterator[pb.SoftwarePiece]:
        owner, size = await self._allowed(request, context)
        data = await self._software.read(owner, request.digest, size)
        for at in range(0, size, PIECE_BYTES):
            yield pb.SoftwarePiece(data=data[at : at + PIECE_BYTES])

    async def GetSecret(self, request: pb.SoftwareSecret, context: Context) -> pb.SoftwareSecret:
        check(KEY_ID, request.key_id, "key id")
        return pb.SoftwareSecret(wrapped=await self._software.secret(peer_of(context).name, request.key_id))

    async def PutSecret(self, request: pb.SoftwareSecret, context: Context) -> pb.WriteSoftwareResponse:
        check(KEY_ID, request.key_id, "key id")
        if len(request.wrapped) != WRAPPED_SECRET_BYTES:
            raise MalformedError(Reason.MALFORMED, "bad size of the secret", expected=WRAPPED_SECRET_BYTES)
        # With names of its own invention, an owner could store any number of objects.
        known = select(KeyRow.epoch).filter_by(key_id=request.key_id).limit(1)
        if await self._jobs.database.read(lambda session: session.scalar(known)) is None:
            raise StateError(Reason.UNKNOWN_KEY, f"there is no key {request.key_id}")
        await self._software.put_secret(peer_of(context).name, request.key_id, request.wrapped)
        return pb.WriteSoftwareResponse()

    async def _allowed(self, block: pb.SoftwareBlockName, context: Context) -> tuple[str, int]:
        """The owner and the size of a block, if it is in the caller's list."""
        peer, database = peer_of(context), self._jobs.database
        owner, listed = peer.name, block.list
        if peer.role == "worker":
            if await database.read(partial(services.exists, block.job_id)):
                job = await database.read(partial(services.as_job, block.job_id, peer.name, int(self._clock())))
            else:
                job = await self._jobs.held(block.job_id, peer.name)
            owner, listed = job.owner, facts_of(job).manifest.options.blocks
        check(_LIST_ID, listed, "id of a list of blocks")
        return owner, await self._software.size_of(owner, listed, block.digest)
