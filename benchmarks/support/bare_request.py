"""A key request and a release of "3 of 5" with nothing but the work that the promises force, in separate processes.

Each request names the last :class:`Step` that it includes. So the difference between two steps is the cost of one item,
measured in place: with cold caches, and on shared cores. Messages have their real size at every step, and travel over
open gRPC streams with mutual TLS. No implementation with the same libraries can be faster than :data:`LIBRARIES_ONLY`.
The later steps call keyquorum's own functions, so faster code could make them cheaper, but not remove them.

These are left out: callers' roles and limits, owners, rosters, revocations, quotas, evidence, leases, cosigning, copies
of leaves, retries, metrics, and threads that keep a slow disk from stopping other calls. The keys here protect nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import marshal
import os
import secrets
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from enum import IntEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.support.floor import Floor
from benchmarks.support.floor_server import INFO, SIGNING_SEED, listen
from keyquorum.cluster.recipients import Recipients
from keyquorum_coordinator.jobs.stored.leaves import submission_leaf
from keyquorum_coordinator.ledger.stores.edge import Addition
from keyquorum_core.crypto.hpke import RecipientKey, Suite, seal
from keyquorum_core.crypto.signing import Identity, open_envelope, sign
from keyquorum_core.derivation import Combiner, contributions
from keyquorum_core.job.manifest import job_id
from keyquorum_core.ledger.compact import CompactRange
from keyquorum_core.ledger.log_keys import LogSigner, open_checkpoint
from keyquorum_core.ledger.merkle import leaf_hash, verify_consistency, verify_inclusion
from keyquorum_core.ledger.proofs import consistency_proof, inclusion_proof, reader_of
from keyquorum_core.policy.engine import PolicyEngine
from keyquorum_core.policy.facts import JobFacts, QuorumFacts, Seat, WorkerFacts
from keyquorum_core.policy.policies import load_policies
from keyquorum_core.policy.requests import Situation
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_core.release.key_request import KEY_REQUEST_TYPE, KeyRequest
from keyquorum_core.release.protocol import NO_LEASE, Leaf, decode_share, encode_share


class Step(IntEnum):
    CALLS = 0
    SEALING = 1
    SIGNATURE = 2
    CHECKPOINT = 3
    COMMITS = 4
    PARSING = 5
    PROOFS = 6
    POLICY = 7
    SHARES = 8
    OTHERS = 9


LIBRARIES_ONLY: Final = Step.COMMITS
KEY_REQUEST: Final = {
    Step.CALLS: "one message to the coordinator, and one to each of three custodians and back",
    Step.SEALING: "three shares are sealed, signed, verified and opened: only the owner may read them",
    Step.SIGNATURE: "the owner signs; the coordinator and three custodians verify, because none trusts another",
    Step.CHECKPOINT: "the log signs; three custodians and the owner verify, so that no release is secret",
    Step.COMMITS: "the coordinator, and then three custodians, store the checkpoint durably, so that no crash forks",
    Step.PARSING: "the request is written, and read strictly four times, so that all judge the same document",
    Step.PROOFS: "two leaves are written; proofs show that the log has the release, and has only grown",
    Step.POLICY: "four policy decisions, each with its digest for auditors",
    Step.SHARES: "contributions are computed, compared and combined",
    Step.OTHERS: "the other two custodians check and record it in groups, so that a thief gets only one quota",
}
RELEASE: Final = {
    Step.CALLS: "one message to each of three custodians and back",
    Step.SEALING: "three shares are sealed, signed, verified and opened: only the worker may read them",
    Step.COMMITS: "three custodians record the release before they answer",
    Step.PROOFS: "the leaf is read and compared with manifest and evidence; a proof shows that the log has it",
    Step.POLICY: "three policy decisions, each with its digest for auditors",
    Step.SHARES: "contributions are computed, compared and combined",
    Step.OTHERS: "the other two custodians check and record it in groups, so that a thief gets only one quota",
}
"""The steps of each operation, and why they are needed."""

_COUNT, _FIRST, _GROUP = 5, 3, 16
_RULE = Quorum({"at_least": _FIRST}, [Custodian(f"c-{each}", "CH") for each in range(_COUNT)])
_SEEDS = [dict.fromkeys(_RULE.indices_of(name), SIGNING_SEED) for name in _RULE.ids]
_CONTEXT = bytes(32)
_SHARE = encode_share(_SEEDS[0], NO_LEASE)
_OWNER = Identity.from_seeds(SIGNING_SEED, SIGNING_SEED)
_LOG = LogSigner.from_seeds("floor", SIGNING_SEED, SIGNING_SEED)
_ANSWER_KEY = Ed25519PrivateKey.from_private_bytes(SIGNING_SEED)
_ANSWER_VERIFIER = _ANSWER_KEY.public_key()
_RECIPIENT = RecipientKey.derive(Suite.MLKEM768_X25519, SIGNING_SEED)
_ANSWER = bytes(64) + seal(_RECIPIENT.public, _SHARE, INFO)
_POLICIES = load_policies({"all.cedar": '@id("all") permit (principal, action, resource);'})
_ENGINE = PolicyEngine(_POLICIES, bundle_digest="00" * 32, bundle_version=1)
_SITUATION = Situation(Seat("custodian", "c-0", "CH"), QuorumFacts(_FIRST, 1), 1)
_WORKER = WorkerFacts("sev-snp:01", "eu", "acme", ("sev-snp",))
_JOB = JobFacts("a" * 26, "alice", "research")


class Bare(NamedTuple):
    """A function that runs the operation once, and the processes that answer, by role."""

    run: Callable[[Step], Awaitable[None]]
    servers: dict[str, list[int]]


class _Shown(NamedTuple):
    """A leaf and its place. The log had ``old_size`` leaves before; 0 if custodians know the checkpoint."""

    checkpoint: bytes
    leaf: bytes = b""
    place: int = 0
    size: int = 0
    root: bytes = b""
    inclusion: tuple[bytes, ...] = ()
    old_size: int = 0
    old_root: bytes = b""
    consistency: tuple[bytes, ...] = ()

    def check_leaf(self) -> Leaf:
        verify_inclusion(leaf_hash(self.leaf), self.place, self.size, self.inclusion, self.root)
        return Leaf.parse(self.leaf)


class _Asked(NamedTuple):
    """What a custodian gets. Without ``evidence``, it is a key request. Without ``recipient``, no one waits."""

    step: int
    envelope: bytes
    evidence: bytes
    recipient: bytes
    shown: tuple[Any, ...]


def _unpack(message: bytes) -> Any:
    return marshal.loads(message)  # noqa: S302 - from this benchmark's own processes


def _key_request(recipient: bytes) -> KeyRequest:
    about = "bench", 1, "data", "bench", "research", "", "alice", _OWNER.public, recipient
    return KeyRequest(*about, not_before=1, not_after=600, issued_at=1, nonce=secrets.token_hex(16))


def _leaf(document: bytes, recipient: bytes, evidence: bytes = b"") -> bytes:
    asked, key, shown = (hashlib.sha256(each).hexdigest() for each in (document, recipient, evidence))
    return Leaf(job_id(document), asked, key, shown, "bench", 1, 1, "worker" if evidence else "owner").to_bytes()


def _admit(step: int, envelope: bytes) -> KeyRequest | None:
    """What the coordinator and each custodian do with a key request."""
    if step < Step.SIGNATURE:
        return None
    if step < Step.PARSING:
        open_envelope(envelope, KEY_REQUEST_TYPE, _OWNER.public, "request")
        return None
    request = KeyRequest.verify(envelope, _OWNER.public)
    if step >= Step.POLICY:
        _ENGINE.decide(_SITUATION.release(JobFacts.of(request), None, logged=True))
    return request


def _store(path: Path, synchronous: str) -> sqlite3.Connection:
    database = sqlite3.connect(path)
    for pragma in ("locking_mode=EXCLUSIVE", "journal_mode=WAL", f"synchronous={synchronous}"):
        database.execute(f"PRAGMA {pragma}")
    database.execute("CREATE TABLE newest AS SELECT x'' AS note")
    return database


def _keep(database: sqlite3.Connection, note: bytes) -> None:
    with database:
        database.execute("UPDATE newest SET note = ?", (note + os.urandom(8),))  # SQLite writes only what has changed


class _Custodians:
    """Asks a quorum. With the last step, the others get full groups of requests."""

    def __init__(self, floor: Floor) -> None:
        self._floor = floor
        self._held: list[tuple[Any, ...]] = []

    async def ask(self, asked: _Asked) -> asyncio.Queue[bytes]:
        if len(self._held) == _GROUP:
            await self._floor.send(marshal.dumps((0, self._held)), range(_FIRST, _COUNT))
            self._held = []
        if asked.step >= Step.OTHERS:
            self._held.append(tuple(asked._replace(recipient=b"")))
        answers: asyncio.Queue[bytes] = asyncio.Queue()
        for number in range(_FIRST):
            await self._floor.send(marshal.dumps((number, [tuple(asked)])), [number], answers)
        return answers


async def _combine(step: Step, recipient: RecipientKey, read: Callable[[], Awaitable[bytes]]) -> None:
    combiner = Combiner(_RULE, _CONTEXT) if step >= Step.SHARES else None
    for _ in range(_FIRST):
        number, answer = _unpack(await read())
        if step >= Step.SEALING:
            _ANSWER_VERIFIER.verify(answer[:64], answer[64:])
            share = recipient.open(answer[64:], INFO)
            if combiner is not None:
                name = _RULE.ids[number]
                combiner.add(name, decode_share(share, _RULE.indices_of(name)).contributions)
    assert combiner is None or combiner.result() is not None


@contextlib.asynccontextmanager
async def bare_key_requests(scratch: Path) -> AsyncIterator[Bare]:
    """Starts a coordinator and its custodians."""
    recipients, payload = Recipients(), _key_request(_RECIPIENT.public).payload()
    signed = sign(_OWNER, KEY_REQUEST_TYPE, payload)
    async with Floor("coordinator", 1, scratch, module=__name__) as coordinator:
        call: Any = coordinator.channels[0].stream_stream("/floor.Floor/Derive")()

        async def request(step: Step) -> None:
            recipient = await recipients.take(_RECIPIENT.suite) if step >= Step.SEALING else _RECIPIENT
            document = _key_request(recipient.public).payload() if step >= Step.PARSING else payload
            envelope = sign(_OWNER, KEY_REQUEST_TYPE, document) if step >= Step.SIGNATURE else signed
            await call.write(marshal.dumps((int(step), envelope, recipient.public)))
            shown = _Shown(*_unpack(await call.read()))
            if step >= Step.CHECKPOINT:
                open_checkpoint(shown.checkpoint, _LOG.keys)
            if step >= Step.PROOFS:
                shown.check_leaf()
            await _combine(step, recipient, call.read)

        (pid,) = coordinator.pids
        custodians = (scratch / "custodians" / "pids").read_text().split()
        yield Bare(request, {"coordinator": [pid], "custodians": list(map(int, custodians))})
        call.cancel()
        recipients.forget()


@contextlib.asynccontextmanager
async def bare_releases(scratch: Path, manifest: bytes, evidence: bytes) -> AsyncIterator[Bare]:
    """As :func:`bare_key_requests`. As in the part ``release``, the caller also does the coordinator's work."""
    leaf = _leaf(manifest, _RECIPIENT.public, evidence)
    tree = Addition(CompactRange(), [leaf] * 1000)
    shown = _Shown(b"", leaf, 0, 1000, tree.range.root(), inclusion_proof(0, 1000, reader_of(tree.nodes())))
    async with Floor("custodian", _COUNT, scratch, module=__name__) as floor:
        custodians = _Custodians(floor)

        async def release(step: Step) -> None:
            answers = await custodians.ask(_Asked(int(step), manifest, evidence, _RECIPIENT.public, tuple(shown)))
            await _combine(step, _RECIPIENT, answers.get)

        yield Bare(release, {"custodians": floor.pids})


def _check(asked: _Asked, *, with_checkpoint: bool) -> None:
    step, shown = asked.step, _Shown(*asked.shown)
    if not asked.evidence:
        _admit(step, asked.envelope)
        if with_checkpoint and step >= Step.CHECKPOINT:
            open_checkpoint(shown.checkpoint, _LOG.keys)
        if with_checkpoint and step >= Step.PROOFS:
            verify_consistency(shown.old_size, shown.old_root, shown.size, shown.root, shown.consistency)
    elif step >= Step.POLICY:
        _ENGINE.decide(_SITUATION.release(_JOB, _WORKER, logged=True))
    if step >= Step.PROOFS:
        hashlib.sha256(asked.envelope).digest()
        assert shown.check_leaf().evidence_sha256 == hashlib.sha256(asked.evidence).hexdigest()


async def _custodian(directory: Path) -> None:
    durable, quick = (_store(directory / f"{os.getpid()}-{each}.db", each) for each in ("FULL", "NORMAL"))

    async def release(messages: AsyncIterator[bytes], context: object) -> AsyncIterator[bytes]:
        async for message in messages:
            number, group = _unpack(message)
            for each in group:
                _check(asked := _Asked(*each), with_checkpoint=each is group[-1])
            if asked.step >= Step.COMMITS:
                _keep(quick if asked.evidence else durable, asked.shown[0])
            answer = _ANSWER if asked.recipient else b""
            if asked.recipient and asked.step >= Step.SEALING:
                share = _SHARE
                if asked.step >= Step.SHARES:
                    share = encode_share(contributions(_SEEDS[number], _CONTEXT), NO_LEASE)
                sealed = seal(asked.recipient, share, INFO)
                answer = _ANSWER_KEY.sign(sealed) + sealed
            yield marshal.dumps((number, answer))

    await listen(directory, {"Stream": grpc.stream_stream_rpc_method_handler(release)})


async def _coordinator(directory: Path) -> None:
    store, tree = _store(directory / "ledger.db", "FULL"), Addition(CompactRange(), [b"leaf"] * 1000).range
    known = _LOG.sign(1, bytes(32), 1).encode()

    def enter(step: int, request: KeyRequest | None) -> _Shown:
        nonlocal tree
        if step < Step.CHECKPOINT:
            return _Shown(known)
        if step < Step.PROOFS or request is None:
            return _Shown(_LOG.sign(1, os.urandom(32), int(time.time())).encode())
        old, payload = tree, request.payload()
        leaf = _leaf(payload, request.owner_hpke)
        added = Addition(old, [submission_leaf(request, payload, 1).to_bytes(), leaf])
        tree, node = added.range, reader_of(added.nodes())
        size, root = tree.end, tree.root()
        return _Shown(
            _LOG.sign(size, root, int(time.time())).encode(),
            *(leaf, size - 1, size, root, inclusion_proof(size - 1, size, node)),
            *(old.end, old.root(), consistency_proof(old.end, size, node)),
        )

    async def unused(requests: AsyncIterator[bytes], context: object) -> None:
        """The caller opens this stream to every server."""
        await anext(aiter(requests), None)

    async with Floor("custodian", _COUNT, directory / "custodians", module=__spec__.name) as floor:
        (directory / "custodians" / "pids").write_text(" ".join(map(str, floor.pids)))
        custodians = _Custodians(floor)

        async def derive(messages: AsyncIterator[bytes], context: object) -> AsyncIterator[bytes]:
            async for message in messages:
                step, envelope, recipient = _unpack(message)
                shown = enter(step, _admit(step, envelope))
                if step >= Step.COMMITS:
                    _keep(store, shown.checkpoint)
                answers = await custodians.ask(_Asked(step, envelope, b"", recipient, tuple(shown)))
                yield marshal.dumps(tuple(shown))
                for _ in range(_FIRST):
                    yield await answers.get()

        stream: Any = grpc.stream_stream_rpc_method_handler(unused)
        await listen(directory, {"Derive": grpc.stream_stream_rpc_method_handler(derive), "Stream": stream})


if __name__ == "__main__":
    asyncio.run({"coordinator": _coordinator, "custodian": _custodian}[sys.argv[1]](Path(sys.argv[2])))
