"""The gRPC service ``DataStore``: checks who may read and write which data set."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.api.access import require_owned
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.blocks import Blocks
from keyquorum_coordinator.data.job_outputs import StoredOutputs, layout_of
from keyquorum_coordinator.jobs.admission import facts_of
from keyquorum_coordinator.jobs.stored.states import UNFINISHED
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.migration.header_copies import delete_header_copies
from keyquorum_coordinator.services import store
from keyquorum_coordinator.sharing.grants import may_decrypt
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.records import RecordWriter
from keyquorum_coordinator.storage.objects import ObjectStorage
from keyquorum_core.changes.delegations import STORE
from keyquorum_core.datasets.deletion import DATA_SET
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.outputs import UnsignedHeader
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1 import data_store_pb2_grpc as rpc
from keyquorum_runtime.blocks.layout import BlockLayout
from keyquorum_runtime.rpc.guard import peer_of

_WRITES: Final = 8  # blocks of one owner that are in memory at the same time
_MAX_PIECES: Final = 1024

Context = Any


class DataStoreService(rpc.DataStoreServicer):
    """``check_epoch`` refuses a header of an erased epoch. ``clock`` returns unix seconds."""

    def __init__(
        self,
        config: CoordinatorConfig,
        jobs: JobStore,
        objects: ObjectStorage,
        records: RecordWriter,
        revocations: RevocationsInForce,
        check_epoch: Callable[[DataSetHeader], Awaitable[None]],
        clock: Callable[[], float],
    ) -> None:
        self._revocations = revocations
        self._check_epoch = check_epoch
        self._config = config
        self._jobs = jobs
        self._database = jobs.database
        self._objects = objects
        self._outputs = StoredOutputs(jobs.database, objects)
        self._records = records
        self._clock = clock
        self._writing: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def Announce(self, request: pb.AnnounceDataRequest, context: Context) -> pb.StoredDataSet:
        header = await asyncio.to_thread(DataSetHeader.open, request.header)
        about = header.description
        for what, reason, own, named in (
            ("cluster", Reason.UNKNOWN_KEY, self._config.cluster, about.cluster),
            ("owner", Reason.UNKNOWN_OWNER, peer_of(context).name, about.owner),
        ):
            if own != named:
                raise RefusedError(reason, f"the data set belongs to another {what}", expected=own, actual=named)
        if (delegation := peer_of(context).delegation) is not None:
            delegation.require_data(header)
        may_replace = True
        if header.signer != about.owner_identity and await self._revocations.teams.is_of_member(header):
            await self._revocations.check_owner(about.owner_identity)
            may_replace = await self._may_still_store(header)
        else:
            await self._revocations.check_signer(about.owner_identity, header.signer)
        BlockLayout(header.digest, about.body_size)  # checks the size
        await self._free_name(header)
        quota = self._config.max_data_gib_per_owner << 30
        announce = partial(
            catalogue.announce, header, quota, int(self._clock()), replaces=request.replaces, unfinished=UNFINISHED
        )
        is_replacing = may_replace and await self._database.read(
            partial(catalogue.would_replace, header, request.replaces)
        )
        if is_replacing:
            await self._revocations.check_signer(header.signer, sure=True)  # an heir can have retired too
            # A thief of the TLS key could send the header of an old file, which no longer opens.
            await self._check_epoch(header)
        entry = await self._database.write(partial(announce, may_replace=may_replace, new_version=request.new_version))
        await self._records.save(durable_objects.DATA_SET, header.digest)
        if is_replacing:
            with suppress(UnavailableError):  # the rewrap is done; the next one deletes them
                await delete_header_copies(self._objects, header.digest)
        return entry

    async def _may_still_store(self, header: DataSetHeader) -> bool:
        """Whether the member who has signed this header may store its data set now."""
        about, revocations = header.description, self._revocations
        team = await revocations.teams.of(about.owner, doubted=True)
        for each in () if team is None else team.delegations:
            if each.fingerprint == header.signer.fingerprint and STORE in each.actions:
                with suppress(RefusedError):
                    each.require_in_date(int(self._clock()))
                    each.require_data(header)
                    await revocations.check_signer(header.signer, sure=True)
                    return True
        with suppress(RefusedError):  # it may have become the heir
            await revocations.check_signer(about.owner_identity, header.signer)
            return True
        return False

    async def _free_name(self, header: DataSetHeader) -> None:
        """If an earlier identity of the owner has data sets with this name, those keep only their digests."""
        about, name_holders = header.description, self._revocations.name_holders
        own = about.owner_identity.fingerprint
        for other in await self._database.read(partial(catalogue.headers_of_others, about)):
            earlier = other.description.owner_identity.fingerprint
            if any(each.heir_fingerprint == own for each in await name_holders.steps(earlier)):
                continue
            # Anyone who has the owner's TLS key can make an identity.
            if await name_holders.has_name(about.owner, own):
                await self._database.write(partial(catalogue.unname, other.digest))

    async def Get(self, request: pb.DataSetName, context: Context) -> pb.StoredDataSet:
        entry = await self._entry(request.name, context)
        # An owner that sees a rewrapped header no longer has the earlier epoch kept.
        header = await asyncio.to_thread(DataSetHeader.open, entry.header)
        await self._records.save_if_changed(durable_objects.DATA_SET, header.digest)
        return await self._database.read(partial(catalogue.with_version, entry))

    async def _entry(self, name: str, context: Context) -> pb.StoredDataSet:
        return await self._database.read(partial(catalogue.find, peer_of(context).name, name))

    async def List(self, request: pb.ListDataSetsRequest, context: Context) -> pb.ListDataSetsResponse:
        page = partial(catalogue.page, peer_of(context).name, request.after, request.after_digest)
        return await self._database.read(page)

    async def ListBlocks(self, request: pb.DataSetName, context: Context) -> pb.ListBlocksResponse:
        present = await (await self._own(request.name, context)).present()
        return pb.ListBlocksResponse(blocks=[pb.BlockName(index=index, digest=digest) for index, digest in present])

    async def Locate(self, request: pb.LocateBlockRequest, context: Context) -> pb.LocateBlockResponse:
        block = request.block
        blocks = await (self._to_write(block, context) if request.write else self._readable(block, context))
        if request.write:
            is_complete, root = await self._writable(block, blocks, context)
            # A data set can be whole before `Complete`, and its owner can have deleted its own file.
            if is_complete or await blocks.has_list(root):
                return pb.LocateBlockResponse()  # the store would take any bytes in place of a good block
        named = [(each.index, each.digest) for each in (block, *request.also)]
        url, *others = await blocks.urls(named, write=request.write)
        return pb.LocateBlockResponse(url=url, also=others)

    async def Write(self, request_iterator: AsyncIterator[pb.BlockPiece], context: Context) -> pb.WriteBlockResponse:
        messages = aiter(request_iterator)
        block = (await anext(messages, pb.BlockPiece())).block
        blocks = await self._to_write(block, context)
        await self._writable(block, blocks, context)
        async with self._writing.setdefault(peer_of(context).name, asyncio.Semaphore(_WRITES)):
            pieces, left = [], blocks.layout.size(block.index)
            async for message in messages:
                pieces.append(message.data)
                left -= len(pieces[-1])
                if left < 0 or len(pieces) > _MAX_PIECES:
                    raise MalformedError(Reason.TOO_LARGE, f"block {block.index} has too many bytes or pieces")
            # The caller could keep its stream open until the data set is complete or removed, or its owner is revoked.
            _, root = await self._writable(block, blocks, context)
            await blocks.write(block.index, block.digest, pieces, root)
        return pb.WriteBlockResponse()

    async def Read(self, request: pb.BlockName, context: Context) -> AsyncIterator[pb.BlockPiece]:
        blocks = await self._readable(request, context)
        async with aclosing(blocks.read(request.index, request.digest)) as pieces:
            async for piece in pieces:
                yield pb.BlockPiece(data=piece)

    async def Complete(self, request: pb.DataSetName, context: Context) -> pb.StoredDataSet:
        header = await asyncio.to_thread(DataSetHeader.open, (await self._entry(request.name, context)).header)
        await self._revocations.check_owner(header.description.owner_identity)
        blocks = await self._own(header.digest, context)
        await blocks.check_complete(bytes.fromhex(header.description.body_sha256))
        await self._database.write(partial(catalogue.mark, header.digest, True))
        await self._records.save(durable_objects.DATA_SET, header.digest)
        return await self._entry(request.name, context)

    async def Remove(self, request: pb.DataSetName, context: Context) -> pb.RemoveDataSetResponse:
        if SHA256_HEX.fullmatch(request.name):  # a removal that is repeated can lack only its record
            await self._records.save_if_changed(durable_objects.DATA_SET, request.name)
        blocks = await self._own(request.name, context)
        header = await self._header(peer_of(context).name, blocks.layout.data_set)
        about = header.description
        await self._revocations.check_deletion(
            request.deletion, DATA_SET, header.digest, peer_of(context), about.owner_identity
        )
        # The entry goes last, so that an interrupted removal can be repeated.
        await self._database.write(partial(catalogue.mark, blocks.layout.data_set, False))
        if about.job is not None:
            await self._outputs.forget(about.job, header.digest)
        await blocks.remove()
        await delete_header_copies(self._objects, header.digest)
        await self._database.write(partial(catalogue.forget, blocks.layout.data_set))
        await self._records.save(durable_objects.DATA_SET, header.digest)
        return pb.RemoveDataSetResponse()

    async def AnnounceOutput(self, request: pb.JobOutput, context: Context) -> pb.AnnounceOutputResponse:
        job = await self._jobs.held(request.job_id, peer_of(context).name)
        header = await asyncio.to_thread(UnsignedHeader.parse, request.unsigned_header)
        manifest = facts_of(job).manifest
        header.require_of(manifest, job.job_id, self._config.cluster)
        await self._outputs.announce(header, manifest, job.job_id)
        return pb.AnnounceOutputResponse()

    async def GetOutputs(self, request: pb.GetOutputsRequest, context: Context) -> pb.GetOutputsResponse:
        job = require_owned(peer_of(context), await self._jobs.get(request.job_id))
        headers = await self._outputs.headers(job.job_id)
        return pb.GetOutputsResponse(unsigned_headers=[header.payload() for header in headers])

    async def _to_write(self, block: pb.BlockName, context: Context) -> Blocks:
        if peer_of(context).role == "worker":
            return Blocks(self._objects, layout_of(await self._output(block, context)))
        return await self._own(block.data_set, context)

    async def _output(self, block: pb.BlockName, context: Context) -> UnsignedHeader:
        """A worker writes only the outputs of the job that it holds, and only until they are signed."""
        job = await self._jobs.held(block.job_id, peer_of(context).name)
        if await self._outputs.is_data_set(block.data_set):
            raise RefusedError(Reason.ROLE, "only its owner may write a data set", expected="owner", actual="worker")
        return await self._outputs.header(job.job_id, block.data_set)

    async def _header(self, owner: str, name: str) -> DataSetHeader:
        stored = await self._database.read(partial(catalogue.find, owner, name))
        return await asyncio.to_thread(DataSetHeader.open, stored.header)

    async def _writable(self, block: pb.BlockName, blocks: Blocks, context: Context) -> tuple[bool, bytes]:
        """Check that the caller may write this block. Returns whether its set is complete, and its list's digest."""
        if peer_of(context).role == "worker":
            return False, bytes.fromhex((await self._output(block, context)).description.body_sha256)
        stored = await self._entry(blocks.layout.data_set, context)
        header = await asyncio.to_thread(DataSetHeader.open, stored.header)
        about = header.description
        await self._revocations.check_owner(about.owner_identity)
        root = bytes.fromhex(about.body_sha256)
        if stored.complete:
            # Replacing a block with other bytes would delete the data without the owner's signature.
            await blocks.require_listed(block.index, block.digest, root)
        return stored.complete, root

    async def _own(self, name: str, context: Context) -> Blocks:
        peer = peer_of(context)
        if peer.role != "owner":
            raise RefusedError(Reason.ROLE, "only its owner may write a data set", expected="owner", actual=peer.role)
        if peer.delegation is not None:
            peer.delegation.require_action(STORE)
        return await self._blocks(peer.name, name, context)

    async def _blocks(self, owner: str | None, name: str, context: Context) -> Blocks:
        """The only way to a data set's blocks, so that no call can forget a delegate's limits."""
        layout = await self._database.read(partial(catalogue.layout_of, owner, name))
        if (delegation := peer_of(context).delegation) is not None:
            delegation.require_data(await self._database.read(partial(catalogue.header_of, layout.data_set)))
        return Blocks(self._objects, layout)

    async def _readable(self, block: pb.BlockName, context: Context) -> Blocks:
        peer = peer_of(context)
        if peer.role != "worker":
            is_granted = partial(may_decrypt, peer.name, block.data_set, int(self._clock()))
            owner = None if await self._database.read(is_granted) else peer.name
            return await self._blocks(owner, block.data_set, context)
        if await self._database.read(partial(store.exists, block.job_id)):
            job = await self._database.read(partial(store.as_job, block.job_id, peer.name, int(self._clock())))
        else:
            job = await self._jobs.held(block.job_id, peer.name)
        if block.data_set not in facts_of(job).manifest.options.data_sets:
            raise RefusedError(Reason.WRONG_JOB, "the job does not use this data set", actual=block.data_set[:64])
        return await self._blocks(None, block.data_set, context)
