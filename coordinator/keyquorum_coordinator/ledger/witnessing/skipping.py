"""Gets the other custodians' signed index of entries for one that is far behind, so that it can skip the releases."""

from __future__ import annotations

import asyncio
import hashlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import grpc.aio

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.ledger.entry_index import EntryIndex, IndexStatement
from keyquorum_protos.v1 import ledger_copies_pb2 as pb

SHORTEST_GAP: Final = 1024
"""Sending so many entries takes about as long as a further call."""
_ANSWER_SECONDS: Final = 5.0


async def offer_index(
    link: CustodianLink,
    size: int,
    others: Iterable[CustodianLink],
    sequencer: Sequencer,
    accepted: Callable[[CustodianLink], int],
) -> EntryIndex | None:
    """The index of the first ``size`` entries, if the custodian has taken it. Otherwise it must read them all."""
    signers = [other for other in others if other.connected and accepted(other) >= size]
    if not signers:
        return None
    root = await sequencer.root(size)

    async def prefix_for(custodian: CustodianLink) -> pb.TreePrefix:
        newest = accepted(custodian)
        return pb.TreePrefix(size=size, root=root, accepted=newest, proof=await sequencer.consistency(size, newest))

    answers: dict[str, list[pb.IndexResponse]] = defaultdict(list)

    async def ask(other: CustodianLink) -> None:
        with suppress(grpc.aio.AioRpcError, KeyquorumError):
            answer = await other.ledger_copies.StateIndex(await prefix_for(other), timeout=_ANSWER_SECONDS)
            if (digest := IndexStatement.peek(answer.statement).index_sha256) == _sha256(answer.positions):
                answers[digest].append(answer)

    await asyncio.gather(*map(ask, signers))
    with suppress(grpc.aio.AioRpcError, KeyquorumError):
        if agreeing := max(answers.values(), key=len, default=None):
            positions, statements = agreeing[0].positions, [answer.statement for answer in agreeing]
            request = pb.TakeIndexRequest(prefix=await prefix_for(link), positions=positions, statements=statements)
            await link.ledger_copies.TakeIndex(request, timeout=_ANSWER_SECONDS)
            return EntryIndex.parse(size, positions)
    return None


def end_before_gap(index: EntryIndex, first: int, limit: int) -> int:
    """The end of the segment that begins with entry ``first``: before the next long gap, or at ``limit``."""
    end = first + 1
    positions = index.positions
    for place in range(bisect_left(positions, end), len(positions)):
        if end >= limit or positions[place] - end >= SHORTEST_GAP:
            return min(end, limit)
        end = positions[place] + 1
    return min(end, limit) if index.size - end >= SHORTEST_GAP else limit


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
