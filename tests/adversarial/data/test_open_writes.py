"""A write that is held open destroys and blocks nothing."""

import asyncio
import hashlib

import pytest

from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from tests.integration import conftest as served
from tests.support.rights.successors import successor_of_alice
from tests.support.rights.uploads import BLOCK, FALSE, HEADER, NAME, REAL, push, store

__all__ = ["store"]
pytestmark = pytest.mark.slow

committee, running, alice = served.committee, served.running, served.alice


async def held_writes(store, count=1):
    """Each has sent a whole false block, but has not ended its stream."""
    block = pb.BlockName(data_set=HEADER.digest, index=0, digest=hashlib.sha256(FALSE).digest())
    calls = [store.Write() for _ in range(count)]
    for call in calls:
        await call.write(pb.BlockPiece(block=block))
        await call.write(pb.BlockPiece(data=FALSE))
    await asyncio.sleep(0.4)  # the coordinator checks them
    return calls


async def finish(call):
    await call.done_writing()
    await call.code()


async def test_an_open_write_replaces_no_block_of_a_complete_data_set(store):
    (held,) = await held_writes(store)
    await push(store)
    await store.Complete(NAME)
    await finish(held)
    assert [each.data async for each in store.Read(BLOCK)] == [REAL]


@pytest.mark.parametrize("count", [1, 24], ids=["one", "more than an owner may run"])
async def test_open_writes_neither_replace_nor_delay_a_block_after_a_withdrawal(running, store, count):
    held = await held_writes(store, count)
    successor = successor_of_alice(running.config)
    try:
        await push(own := DataStoreStub(successor.channel))
        await finish(held[0])
        assert [each.data async for each in own.Read(BLOCK)] == [REAL]
    finally:
        await successor.close()
