"""A key request with nothing but the work that the specification demands, in processes like those of a cluster.

No implementation with the same libraries can answer sooner, because each of these steps needs the one before it:

1. The owner makes a recipient key, and signs the request.
2. The coordinator verifies it, signs a checkpoint with its leaf, and stores both durably.
3. Each custodian of one quorum verifies the request and the checkpoint, stores the checkpoint durably, seals a share
   and signs its answer.
4. The owner verifies the checkpoint, and verifies and opens each answer as it comes.

Messages travel over gRPC with mutual TLS. Everything else is left out: the other custodians, cosigning, policies,
revocations, quotas, proofs, and parsing the request. The keys here protect nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import os
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.support.floor import Floor
from benchmarks.support.floor_server import INFO, SIGNING_SEED, listen
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import Identity, open_envelope, sign
from keyquorum_core.ledger.log_keys import LogSigner, open_checkpoint

_QUORUM = 3
_TYPE = "text/plain"
_SHARE = bytes(256)
_OWNER = Identity.from_seeds(SIGNING_SEED, SIGNING_SEED)
_LOG = LogSigner.from_seeds("floor", SIGNING_SEED, SIGNING_SEED)
_ANSWER_KEY = Ed25519PrivateKey.from_private_bytes(SIGNING_SEED)


@contextlib.contextmanager
def bare_requests(scratch: Path) -> Iterator[Callable[[], None]]:
    """Starts a coordinator and a quorum of "3 of 5". Yields a function that makes one request."""
    with asyncio.Runner() as runner:
        coordinator = runner.run(Floor("coordinator", 1, scratch, module=__name__).__aenter__())
        derive: Any = coordinator.channels[0].unary_stream("/floor.Floor/Derive")
        verifier = _ANSWER_KEY.public_key()

        async def request() -> None:
            recipient = RecipientKey.generate()
            call = derive(sign(_OWNER, _TYPE, recipient.public))
            open_checkpoint(await call.read(), _LOG.keys)
            for _ in range(_QUORUM):
                answer = await call.read()
                verifier.verify(answer[:64], answer[64:])
                recipient.open(answer[64:], INFO)
            call.cancel()

        try:
            yield lambda: runner.get_loop().run_until_complete(request())
        finally:
            runner.run(coordinator.__aexit__())


def _store(directory: Path) -> Callable[[bytes], object]:
    """A function that makes one durable commit."""
    database = sqlite3.connect(directory / f"{os.getpid()}.db", isolation_level=None)
    for pragma in ("locking_mode=EXCLUSIVE", "journal_mode=WAL", "synchronous=FULL"):
        database.execute(f"PRAGMA {pragma}")
    database.execute("CREATE TABLE newest AS SELECT x'' AS note")
    return lambda note: database.execute("UPDATE newest SET note = ?", (note,))


async def _custodian(directory: Path) -> None:
    store = _store(directory)

    async def release(requests: AsyncIterator[bytes], context: object) -> AsyncIterator[bytes]:
        async for request in requests:
            envelope, _, checkpoint = request.partition(b"\n")
            recipient = open_envelope(envelope, _TYPE, _OWNER.public, "request")
            open_checkpoint(checkpoint, _LOG.keys)
            store(checkpoint)
            sealed = seal(recipient, _SHARE, INFO)
            yield _ANSWER_KEY.sign(sealed) + sealed

    await listen(directory, {"Stream": grpc.stream_stream_rpc_method_handler(release)})


async def _coordinator(directory: Path) -> None:
    store, sizes = _store(directory), itertools.count(1)

    async def unused(requests: AsyncIterator[bytes], context: object) -> None:
        """The caller opens this stream to every server."""
        await anext(aiter(requests), None)

    async with Floor("custodian", _QUORUM, directory / "custodians", module=__spec__.name) as custodians:

        async def derive(envelope: bytes, context: object) -> AsyncIterator[bytes]:
            root = hashlib.sha256(open_envelope(envelope, _TYPE, _OWNER.public, "request")).digest()
            checkpoint = _LOG.sign(next(sizes), root, int(time.time())).encode()
            store(checkpoint)
            answers = await custodians.send(envelope + b"\n" + checkpoint)
            yield checkpoint
            for _ in range(_QUORUM):
                yield await answers.get()

        stream: Any = grpc.stream_stream_rpc_method_handler(unused)
        await listen(directory, {"Derive": grpc.unary_stream_rpc_method_handler(derive), "Stream": stream})


if __name__ == "__main__":
    asyncio.run({"coordinator": _coordinator, "custodian": _custodian}[sys.argv[1]](Path(sys.argv[2])))
