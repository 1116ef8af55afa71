"""Tests the coordinator's side of a long catch-up, in which two segments are on their way."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.ledger.witnessing.copies import KEPT_LEAVES, Copies
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.ledger.segments import Segment
from keyquorum_protos.v1 import ledger_copies_pb2 as pb

SEGMENT = 4096
OLD = 8 * SEGMENT
SIZE = OLD + KEPT_LEAVES


class Custodian:
    """Handles the segments that wait for it in the given order, and reads no further than ``stops_at``."""

    def __init__(self, order, stops_at):
        self.order, self.stops_at = order, stops_at
        self.read, self.waiting, self.handled, self.most_waiting = 0, [], [], 0

    def keep(self, message, timeout):
        loop = asyncio.get_running_loop()
        self.waiting.append((message, answer := loop.create_future()))
        self.most_waiting = max(self.most_waiting, len(self.waiting))
        loop.call_soon(self.handle)
        return answer

    def handle(self):
        waiting, self.waiting = self.waiting, []
        for message, answer in self.order(waiting):
            self.handled.append(message.first)
            if message.first <= self.read:
                self.read = min(self.stops_at, max(self.read, message.first + len(message.leaves)))
            if not answer.cancelled():
                end = self.read if self.read > OLD else 0
                answer.set_result(pb.KeepResponse(end=end, read=self.read, accepted=SIZE))


async def caught_up(order, stops_at=SIZE):
    async def segment(first, end, size):
        return Segment(first, (b"leaf",) * (end - first), size, (), ())

    custodian = Custodian(order, stops_at)
    stub = SimpleNamespace(Keep=custodian.keep, Newest=AsyncMock(return_value=pb.NewestResponse(read=0)))
    link = SimpleNamespace(id="ch-1", connections=1, ledger_copies=stub)
    sequencer = SimpleNamespace(keys=LogSigner.generate("demo/ledger").keys, segment=segment)
    fanout = SimpleNamespace(links={link.id: link})
    await Copies(sequencer, fanout, lambda link: SIZE, AsyncMock(return_value=[]), lambda *_: None)._update(link)
    return custodian


async def test_each_segment_is_sent_once_and_two_are_on_their_way():
    custodian = await caught_up(list)
    assert custodian.handled == list(range(0, SIZE, SEGMENT))
    assert custodian.most_waiting == 2


async def test_a_segment_that_overtakes_is_sent_again_and_copies_stay_in_order():
    custodian = await caught_up(reversed)
    assert custodian.read == SIZE
    assert [first for first in custodian.handled if first >= OLD] == list(range(OLD, SIZE, SEGMENT))


@pytest.mark.parametrize("stops_at", [SEGMENT, SEGMENT + 7])
async def test_a_custodian_that_reads_no_further_ends_the_attempt(stops_at):
    custodian = await caught_up(list, stops_at)
    assert custodian.read == stops_at
    assert len(custodian.handled) <= 5


async def test_a_custodian_cannot_pile_up_segments_that_it_never_takes(monkeypatch):
    """It claims to read one leaf of each segment, so that the early one never fits."""
    ignored = []

    def handle(self):
        waiting, self.waiting = self.waiting, []
        for message, answer in waiting:
            if message.first == SEGMENT:
                ignored.append(answer)
                self.most_waiting = max(self.most_waiting, sum(not each.done() for each in ignored))
            else:
                answer.set_result(pb.KeepResponse(read=min(message.first + 1, self.stops_at), accepted=SIZE))

    monkeypatch.setattr(Custodian, "handle", handle)
    assert (await caught_up(list, 50)).most_waiting == 2
    assert all(each.cancelled() for each in ignored)
