"""The ``LedgerCopies`` service: what this custodian knows of the ledger, and how it catches up."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.ledger.entry_index import EntryIndex, IndexStatement
from keyquorum_core.ledger.merkle import MAX_SIZE, verify_consistency
from keyquorum_core.ledger.segments import Segment
from keyquorum_custodian.decide.skipping import require_stated
from keyquorum_custodian.dry_runs.verdicts import VerdictCache
from keyquorum_custodian.ledger.copies import FILE, MAX_LEAVES, EntryCopies
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.server.calls.coordinators import CoordinatorFence
from keyquorum_custodian.server.calls.description import CustodianDescriber
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from keyquorum_protos.v1 import ledger_copies_pb2_grpc as rpc
from keyquorum_protos.v1.changes_pb2 import Question
from keyquorum_runtime.readiness.subjects import split_handles
from keyquorum_runtime.rpc.changes import read_question
from keyquorum_runtime.rpc.paging import PAGE_BYTES

_Context = Any
_GATHER_SECONDS: Final = 0.2


def _first_page(offers: Iterable[bytes]) -> list[bytes]:
    """A hostile coordinator can have padded changes, so that no offer would arrive. The rest is offered later."""
    offers = list(offers)
    return [each for each, size in zip(offers, accumulate(map(len, offers)), strict=True) if size <= PAGE_BYTES]


class LedgerCopiesService(rpc.LedgerCopiesServicer):
    """The calls of coordinators. The witness is used in this thread, and the file with the copies in others."""

    def __init__(self, node: CustodianNode, verdicts: VerdictCache, fence: CoordinatorFence | None = None) -> None:
        self._fence = fence or CoordinatorFence(node)
        self._verdicts = verdicts
        self._witness = node.witness
        self._node = node
        self._description = CustodianDescriber(node)
        self._reading = asyncio.Lock()
        self._reader = node.reader
        self._copies = EntryCopies(node.config.path(FILE))

    async def keep_tails(self) -> None:
        """Keep the leaves that come with checkpoints, those of a moment together. Runs until it is cancelled.

        Whatever is lost or left out here comes again with the coordinator's next copies."""
        first, gathered, came = 0, list[bytes](), asyncio.Event()

        def note(number: int, leaves: Sequence[bytes]) -> None:
            nonlocal first
            if not gathered:
                first = number
            if number == first + len(gathered) and len(gathered) < MAX_LEAVES:
                gathered.extend(leaves)
            came.set()

        self._reader.on_tail = note
        while await came.wait():
            await asyncio.sleep(_GATHER_SECONDS)
            came.clear()
            leaves, gathered = gathered, []
            with contextlib.suppress(KeyquorumError):
                await asyncio.to_thread(self._copies.keep, self._witness.log, first, leaves, adjoining=True)

    async def Newest(self, request: pb.NewestRequest, context: _Context) -> pb.NewestResponse:
        if request.offers:
            self._node.restore_state.require_proved()
            self._reader.require_complete()
            offers = [content for each in self._node.changes.offers for content in _first_page(each())]
            return pb.NewestResponse(offers=offers)
        note = self._witness.newest(request.log)
        first, end = await asyncio.to_thread(self._copies.range, request.log)
        return pb.NewestResponse(
            checkpoint=note,
            first=first,
            end=end,
            read=self._reader.read,
            serves_other_coordinator=self._fence.serves_other_than(request.restore_id, context),
            last_call_of_others=self._fence.last_call_of_others(request.restore_id),
            term=self._fence.term.encode(),
        )

    async def Keep(self, request: pb.KeepRequest, context: _Context) -> pb.KeepResponse:
        if request.log != self._witness.log:
            raise RefusedError(
                Reason.LEDGER_ORIGIN,
                "the entries are from another ledger",
                expected=f"log {self._witness.log or 'none'}",
                actual=ascii(request.log[:64]),
            )
        root = self._witness.root_at(request.size)
        segment = Segment(
            request.first, tuple(request.leaves), request.size, tuple(request.before), tuple(request.after)
        )
        async with self._reading:  # in the order of arrival, because the reader takes no segment after a gap
            tree = await asyncio.to_thread(segment.verify, root)
            self._reader.take(segment, tree, tuple(request.contents))
        if segment.end > request.size - MAX_LEAVES:
            first, end = await asyncio.to_thread(self._copies.keep, request.log, segment.first, segment.leaves)
        else:  # later ones would replace these copies at once
            first, end = await asyncio.to_thread(self._copies.range, request.log)
        return pb.KeepResponse(
            first=first, end=end, read=self._reader.read, accepted=self._witness.size, keeps_tails=True
        )

    async def Read(self, request: pb.ReadRequest, context: _Context) -> pb.ReadResponse:
        changes = self._node.changes
        if request.content:
            find = changes.content_of_entry if request.changes else changes.content
            return pb.ReadResponse(content=find(request.content))
        first = min(request.first, MAX_SIZE)  # no larger number fits into the file's index
        if request.changes:
            return pb.ReadResponse(leaves=changes.leaves(first), decided=changes.committed_count())
        return pb.ReadResponse(leaves=await asyncio.to_thread(self._copies.read, request.log, first))

    async def StateIndex(self, request: pb.TreePrefix, context: _Context) -> pb.IndexResponse:
        self._require_prefix(request)
        index, node = self._reader.index_of(request.size), self._node
        statement = IndexStatement(
            cluster_id=node.roster.cluster_id,
            custodian=node.config.id,
            size=index.size,
            root=request.root.hex(),
            index_sha256=index.digest(),
        )
        signed = await asyncio.to_thread(statement.sign, node.identity)
        return pb.IndexResponse(positions=index.packed(), statement=signed)

    async def TakeIndex(self, request: pb.TakeIndexRequest, context: _Context) -> pb.TakeIndexResponse:
        prefix, node = request.prefix, self._node
        self._require_prefix(prefix)
        index = await asyncio.to_thread(EntryIndex.parse, prefix.size, request.positions)
        await asyncio.to_thread(require_stated, index, prefix.root, request.statements, node.roster, node.config.id)
        self._reader.index = index
        return pb.TakeIndexResponse()

    def _require_prefix(self, prefix: pb.TreePrefix) -> None:
        # The index of a fork could lack a change that this custodian's history has.
        root = self._witness.root_at(prefix.accepted)
        verify_consistency(prefix.size, prefix.root, prefix.accepted, root, tuple(prefix.proof))

    async def State(self, request: Question, context: _Context) -> pb.SignedStatement:
        question, attachments = read_question(request), []
        outlook = await self._verdicts.outlook(split_handles(request.handles)) if question.outlook else b""
        statement = state(self._node, question)
        if question.status:
            described, digest, listed = self._description.attachments()
            statement = replace(statement, description=hashlib.sha256(described).hexdigest(), epochs=digest)
            attachments = [described] if digest in question.known_lists else [described, listed]
        if outlook:
            statement = replace(statement, outlook=hashlib.sha256(outlook).hexdigest())
            attachments.append(outlook)
        signed = await asyncio.to_thread(statement.sign, self._node.identity)
        return pb.SignedStatement(statement=signed, attachments=attachments)

    def close(self) -> None:
        self._copies.close()
