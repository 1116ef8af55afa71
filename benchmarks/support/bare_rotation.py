"""A rotation of "3 of 5" with nothing but the work that the promises force, in processes like those of a cluster.

:data:`REASONS` lists that work. Each process measures its processor time for each item. The rest of its time counts as
the calls, which are messages on open gRPC streams with mutual TLS.

Everything else is left out: JSON, seeds and commitments, all checks except those of signatures, policies, proofs, logs,
the coordinator's own verifications, and the question for the present epoch. The keys here protect nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import json
import os
import sqlite3
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import grpc
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.mldsa import MLDSA44PrivateKey

from benchmarks.support.floor import Floor
from benchmarks.support.floor_server import INFO, SIGNING_SEED, listen
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import Identity

REASONS = {
    "order": "only an operator may start a rotation",
    "ceremony keys": "keys that are stolen before or after a rotation must not open its parts",
    "sealed parts": "each seed needs secret randomness of all its holders",
    "certificate": "all must know that every participant holds the same seeds, from the same keys and parts",
    "decision": "the ledger must allow only one next epoch, also if the coordinator shows two histories",
    "statements": "the client must know that the old epoch is retired everywhere",
    "commits": "each process may be killed after any answer, and the rotation then continues",
    "erasure": "the ceremony's key must be gone from the disk when the command ends",
    "calls": "each of the six rounds needs the answers of the one before it",
}

_CUSTODIANS, _DECIDING = 5, 4
_PARTS = bytes(3 * 36)  # two custodians share three seeds
_IDENTITY = Identity.from_seeds(SIGNING_SEED, SIGNING_SEED)
_LEDGER = Ed25519PrivateKey.from_private_bytes(SIGNING_SEED), MLDSA44PrivateKey.from_seed_bytes(SIGNING_SEED)
_LEDGER_PUBLIC = [key.public_key() for key in _LEDGER]
_ROTATE = "/floor.Floor/Rotate"
_REPORT = b"report"

_spent: defaultdict[str, float] = defaultdict(float)


@contextlib.contextmanager
def _item(name: str) -> Iterator[None]:
    started = time.thread_time()
    yield
    _spent[name] += time.thread_time() - started


def _report(others: Iterable[bytes] = ()) -> bytes:
    """The processor seconds so far for each item, of this process and of those that have sent their reports."""
    reports = [{**_spent, "calls": time.process_time() - sum(_spent.values())}, *map(json.loads, others)]
    return json.dumps({item: sum(each.get(item, 0) for each in reports) for item in REASONS}).encode()


def _pack(*items: bytes) -> bytes:
    return b"".join(len(each).to_bytes(4, "big") + each for each in items)


def _unpack(data: bytes) -> list[bytes]:
    items, at = [], 0
    while at < len(data):
        end = at + 4 + int.from_bytes(data[at : at + 4], "big")
        items.append(data[at + 4 : end])
        at = end
    return items


def _sign(item: str, payload: bytes) -> bytes:
    with _item(item):
        return _pack(payload, *_IDENTITY.sign_pair(payload))


def _verify(item: str, signed: Iterable[bytes], own: bytes = b"") -> list[bytes]:
    """The payloads of all messages except a process's ``own``."""
    others = [_unpack(each) for each in signed if each != own]
    with _item(item):
        if any(_IDENTITY.public.verifies(*each) for each in others):
            raise ValueError("a wrong signature")
    return [each[0] for each in others]


def _cosign(checkpoint: bytes) -> bytes:
    with _item("decision"):
        return _pack(checkpoint, *(key.sign(checkpoint) for key in _LEDGER))


def _verify_cosigned(signed: Iterable[bytes]) -> None:
    with _item("decision"):
        for checkpoint, *signatures in map(_unpack, signed):
            for key, signature in zip(_LEDGER_PUBLIC, signatures, strict=True):
                key.verify(signature, checkpoint)


class _Disk:
    """One row, in a database with the settings of a keystore."""

    def __init__(self, directory: Path) -> None:
        self._database = sqlite3.connect(directory / f"{os.getpid()}.db", isolation_level=None)
        for pragma in ("locking_mode=EXCLUSIVE", "journal_mode=WAL", "synchronous=FULL", "secure_delete=ON"):
            self._database.execute(f"PRAGMA {pragma}")
        self._database.execute("CREATE TABLE newest AS SELECT x'' AS value")

    def commit(self, value: bytes, *, durable: bool = True) -> bytes:
        with _item("commits"):
            self._database.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            self._database.execute("UPDATE newest SET value = ?", (value,))
        return value

    def scrub(self) -> None:
        with _item("erasure"):
            self._database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


async def _unused(requests: AsyncIterator[bytes], context: object) -> None:
    """:class:`Floor` opens this stream to every server."""
    await anext(aiter(requests), None)


async def _serve(directory: Path, rotate: Any) -> None:
    handler: Any = grpc.stream_stream_rpc_method_handler
    await listen(directory, {"Rotate": handler(rotate), "Stream": handler(_unused)})


async def _custodian(directory: Path) -> None:
    disk = _Disk(directory)

    async def rotate(stream: AsyncIterator[bytes], context: object) -> AsyncIterator[bytes]:
        requests = aiter(stream)
        async for order in requests:
            if order == _REPORT:
                yield _report()
                continue
            (plan,) = _verify("order", [order])
            with _item("ceremony keys"):
                recipient = RecipientKey.generate()
            yield (own := disk.commit(recipient.public, durable=False))

            keys = [each for each in _unpack(await anext(requests)) if each != own]
            with _item("sealed parts"):
                blobs = [seal(key, _PARTS, INFO) for key in keys]
            yield disk.commit(_pack(hashlib.sha256(b"".join(blobs)).digest(), *blobs), durable=False)

            delivered = _unpack(await anext(requests))
            with _item("sealed parts"):
                for blob in delivered[_CUSTODIANS:]:
                    recipient.open(blob, INFO)
            yield disk.commit(b"".join(delivered[:_CUSTODIANS]), durable=False)

            await anext(requests)  # the commitments
            yield (own := disk.commit(_sign("certificate", plan)))
            disk.scrub()

            checkpoint, *certificate = _unpack(await anext(requests))
            _verify_cosigned([checkpoint])
            _verify("certificate", certificate, own)
            yield (own := _cosign(disk.commit(checkpoint)[:128]))

            _verify_cosigned([each for each in _unpack(await anext(requests)) if each != own][: _DECIDING - 1])
            yield _sign("statements", plan)

    await _serve(directory, rotate)


async def _ask(call: Any, request: bytes, after: asyncio.Task[bytes] | None = None) -> bytes:
    if after is not None:
        await after
    await call.write(request)
    answer: bytes = await call.read()
    return answer


def _deliveries(shared: Sequence[bytes]) -> Iterator[bytes]:
    """For each custodian, all headers and the blobs that are sealed to it."""
    answers = [_unpack(each) for each in shared]
    for to in range(_CUSTODIANS):
        blobs = (each[to + (to < sender)] for sender, each in enumerate(answers) if sender != to)
        yield _pack(*(each[0] for each in answers), *blobs)


async def _coordinator(directory: Path) -> None:
    disk = _Disk(directory)
    async with Floor("custodian", _CUSTODIANS, directory / "custodians", module=__spec__.name) as custodians:
        calls: list[Any] = [each.stream_stream(_ROTATE)() for each in custodians.channels]

        async def ask_all(request: bytes) -> list[bytes]:
            return await asyncio.gather(*(_ask(call, request) for call in calls))

        async def rotate(orders: AsyncIterator[bytes], context: object) -> AsyncIterator[bytes]:
            async for order in orders:
                if order == _REPORT:
                    yield _report(await ask_all(order))
                    continue
                keys = await ask_all(disk.commit(order))
                shared = await ask_all(_pack(*keys))
                commitments = await asyncio.gather(*map(_ask, calls, _deliveries(shared)))
                certificate = await ask_all(_pack(*commitments))
                entered = disk.commit(_pack(_cosign(os.urandom(128)), *certificate))
                cosigning = [asyncio.create_task(_ask(call, entered)) for call in calls]
                cosigned = [await each for each in itertools.islice(asyncio.as_completed(cosigning), _DECIDING)]
                statements = await asyncio.gather(*map(_ask, calls, itertools.repeat(_pack(*cosigned)), cosigning))
                yield _pack(*certificate, *statements)

        await _serve(directory, rotate)


class BareRotations:
    """Starts a coordinator and five custodians. It is a context manager."""

    def __init__(self, scratch: Path) -> None:
        self._runner = asyncio.Runner()
        self._coordinator = Floor("coordinator", 1, scratch, module=__name__)
        self._call: Any = None

    def __enter__(self) -> BareRotations:
        async def start() -> None:
            await self._coordinator.__aenter__()
            self._call = self._coordinator.channels[0].stream_stream(_ROTATE)()

        self._runner.run(start())
        return self

    def __exit__(self, *error: object) -> None:
        with self._runner:
            self._runner.run(self._coordinator.__aexit__())

    def _ask(self, request: bytes) -> bytes:
        return self._runner.get_loop().run_until_complete(_ask(self._call, request))

    def rotate(self) -> float:
        """Returns the seconds of one rotation."""
        started = time.perf_counter()
        outcome = _unpack(self._ask(_sign("order", os.urandom(800))))
        _verify("certificate", outcome[:_CUSTODIANS])
        _verify("statements", outcome[_CUSTODIANS:])
        return time.perf_counter() - started

    def spent(self) -> dict[str, float]:
        """The processor seconds of all processes so far, for each item of :data:`REASONS`."""
        return dict(json.loads(_report([self._ask(_REPORT)])))


if __name__ == "__main__":
    asyncio.run({"coordinator": _coordinator, "custodian": _custodian}[sys.argv[1]](Path(sys.argv[2])))
