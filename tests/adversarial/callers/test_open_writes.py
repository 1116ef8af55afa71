"""A write that is held open destroys and blocks nothing."""

import asyncio
import hashlib

import pytest

from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.datasets.body import body_digest
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from tests.adversarial.callers.test_withdrawn_callers import successor_of_alice
from tests.integration import conftest as served
from tests.integration.coordinator.test_stored_blocks import header_of

committee, running, alice = served.committee, served.running, served.alice
REAL, FALSE = b"r" * 1000, b"f" * 1000
DIGEST = hashlib.sha256(REAL).digest()
HEADER = header_of(body_size=len(REAL), body_sha256=body_digest([DIGEST]))
NAME = pb.DataSetName(name=HEADER.digest)
BLOCK = pb.BlockName(data_set=HEADER.digest, index=0, digest=DIGEST)


@pytest.fixture
async def store(running, alice):
    row = KeyRow(key_id="shelf", epoch=2, state="retired", certificate=b"", ceremony_id="", created_at=1)
    await running.server.database.write(lambda session: session.add(row))
    stub = DataStoreStub(alice.channel)
    await stub.Announce(pb.AnnounceDataRequest(header=HEADER.encoded))
    return stub


async def held_writes(store, count=1):
    """Each has sent a whole false block, but has not ended its stream."""
    block = pb.BlockName(data_set=HEADER.digest, index=0, digest=hashlib.sha256(FALSE).digest())
    calls = [store.Write() for _ in range(count)]
    for call in calls:
        await call.write(pb.BlockPiece(block=block))
        await call.write(pb.BlockPiece(data=FALSE))
    await asyncio.sleep(0.4)  # the coordinator checks them
    return calls


async def push(store):
    listed = pb.BlockName(data_set=HEADER.digest, index=1, digest=bytes.fromhex(HEADER.description.body_sha256))
    for block, data in ((BLOCK, REAL), (listed, DIGEST)):
        await store.Write([pb.BlockPiece(block=block), pb.BlockPiece(data=data)], timeout=10)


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
