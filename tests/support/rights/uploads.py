"""Blocks and headers for the coordinator's store."""

import hashlib
import os
from types import SimpleNamespace

import pytest

from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.body import BLOCK_BYTES, body_digest
from keyquorum_core.datasets.header import DataSetDescription, make_header
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from keyquorum_runtime.rpc import guard
from tests.support.scenes.coordinator import CLUSTER

BLOCKS = [os.urandom(BLOCK_BYTES), os.urandom(1000)]
DIGESTS = [hashlib.sha256(each).digest() for each in BLOCKS]
ALICE = Identity.generate()


def header_of(key="shelf", epoch=2, signer=ALICE, **changes):
    about = {"name": "cohort", "body_size": BLOCK_BYTES + 1000, "body_sha256": body_digest(DIGESTS)} | changes
    to = SimpleNamespace(key_id=key, epoch=epoch, publics=[RecipientKey.generate().public])
    return make_header(
        DataSetDescription(CLUSTER, "alice", signer.public, classification="research", **about), bytes(32), to, signer
    )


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


async def push(store):
    listed = pb.BlockName(data_set=HEADER.digest, index=1, digest=bytes.fromhex(HEADER.description.body_sha256))
    for block, data in ((BLOCK, REAL), (listed, DIGEST)):
        await store.Write([pb.BlockPiece(block=block), pb.BlockPiece(data=data)], timeout=10)


FOR_ALICE = ((guard.ACTS_FOR_KEY, "alice"),)
