"""A fake custodian for the coordinator's tests: the real services over gRPC and TLS, without seeds or gate.

Its window statements are real. Its shares are random bytes, because the coordinator cannot read them anyway. A test can
change its :class:`Behaviour` while it runs.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.ledger.notes import parse_note
from keyquorum_core.ledger.witness_keys import witness_name
from keyquorum_core.operators.roster import RELEASE, Roster
from keyquorum_core.operators.roster_entries import Operator, RosterCustodian
from keyquorum_core.release.protocol import ReleaseEntry, make_window, sign_answer, sign_receipts, window_of
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2_grpc as rpc
from keyquorum_protos.v1.ledger_copies_pb2 import NewestRequest, NewestResponse
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.guard import RpcGuard
from keyquorum_runtime.tls.certificates import self_signed
from keyquorum_runtime.tls.connections import TlsIdentity, server_credentials, server_options

CLUSTER = "demo"
ANSWER_KEY = Ed25519PrivateKey.generate()
MEMBERS = (("ch-1", "CH"), ("de-1", "DE"), ("de-2", "DE"), ("is-1", "IS"), ("jp-1", "JP"))
RULE = {"at_least": 3, "jurisdictions": 2}


@dataclass
class Behaviour:
    """How a fake custodian answers.

    - ``delay``: seconds to wait before each answer.
    - ``refusal``: the error to send instead of a share.
    - ``name``: the custodian name to put in answers.
    - ``break_after``: end the stream with an error after this many requests.
    - ``stall``: never answer on the first stream that carried a request.
    - ``holding``: answers wait until this event is set.
    - ``reverse``: collect this many requests, then answer them in reverse order.
    - ``sealed``: the size of a share.
    - ``group``: how many requests it claims to accept in one message. Each request of a group gets the usual answer.
    """

    delay: float = 0.0
    refusal: KeyquorumError | None = None
    name: str = ""
    break_after: int = -1
    stall: bool = False
    holding: asyncio.Event | None = None
    reverse: int = 0
    window_shift: int = 0
    sealed: int = 1500
    clock_shift: int = 0
    group: int = 0
    keys: list[tuple[str, int, str]] = field(default_factory=lambda: [("k1", 1, "active")])


class FakeCustodian(rpc.CustodianServicer):
    def __init__(self, custodian_id: str, jurisdiction: str, port: int = 0) -> None:
        self.id = custodian_id
        self.jurisdiction = jurisdiction
        self.identity = Identity.generate()
        self.recipient = RecipientKey.generate()
        self.cosigner = Cosigner.generate(witness_name(CLUSTER, custodian_id))
        self.tls = self_signed(CLUSTER, "custodian", custodian_id, now=int(time.time()))
        self.behaviour = Behaviour()
        self.ledger_size = 0
        self.revocations = 0, ""
        self.requests: list[pb.ReleaseRequest] = []
        self.updates: list[pb.CheckpointUpdate] = []  # updates that came without a request
        self.groups: list[int] = []
        self.streams = 0
        self.asked: dict[int, list[str]] = {}  # request ids by stream, streams numbered from 1 as they were opened
        self.open: set[int] = set()
        self.port = port
        self.add_services: Callable[[grpc.aio.Server], None] = lambda server: None
        self._boot = secrets.token_bytes(32)
        self._server: grpc.aio.Server | None = None

    async def start(self, callers: list[bytes]) -> None:
        guard = RpcGuard(
            CLUSTER,
            {
                f"/keyquorum.v1.{service}/": frozenset({"coordinator"})
                for service in ("Custodian", "Ceremonies", "LedgerCopies")
            },
            report=lambda method, reference, error: print(method, repr(error)),
        )
        self._server = grpc.aio.server(interceptors=[guard], options=server_options())
        rpc.add_CustodianServicer_to_server(self, self._server)
        newest = grpc.unary_unary_rpc_method_handler(
            self.Newest, NewestRequest.FromString, NewestResponse.SerializeToString
        )
        self._server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler("keyquorum.v1.LedgerCopies", {"Newest": newest})]
        )
        self.add_services(self._server)
        self.port = self._server.add_secure_port(f"127.0.0.1:{self.port}", server_credentials(self.tls, callers))
        await self._server.start()

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(0)
            self._server = None

    def roster_entry(self) -> RosterCustodian:
        return RosterCustodian(
            self.id,
            self.jurisdiction,
            f"127.0.0.1:{self.port}",
            self.identity.public,
            self.recipient.public,
            self.tls.certificate.decode(),
            self.cosigner.witness_key,
        )

    # -- the services -------------------------------------------------------------------------------------------------

    async def Release(self, request_iterator: Any, context: Any) -> AsyncIterator[pb.ReleaseAnswer]:
        self.streams += 1
        stream = self.streams
        self.open.add(stream)
        try:
            async for answer in self._release(stream, request_iterator, context):
                yield answer
        finally:
            self.open.discard(stream)

    async def _release(self, stream: int, request_iterator: Any, context: Any) -> AsyncIterator[pb.ReleaseAnswer]:
        held: list[pb.ReleaseRequest] = []
        count = 0
        async for request in request_iterator:
            if request.group:
                self.groups.append(len(request.group))
                self.requests += request.group
                yield pb.ReleaseAnswer(group=[self._answer(each) for each in request.group if each.leaf])
                continue
            if request.HasField("update") and not request.leaf:
                yield self.cosign(request)
                continue
            self.requests.append(request)
            self.asked.setdefault(stream, []).append(request.request_id)
            count += 1
            if 0 <= self.behaviour.break_after < count:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "gone")
            if self.behaviour.stall and stream == next(iter(self.asked)):
                continue
            if self.behaviour.holding is not None:
                await self.behaviour.holding.wait()
            if self.behaviour.reverse:
                held.append(request)
                if len(held) < self.behaviour.reverse:
                    continue
                for each in reversed(held):
                    yield self._answer(each)
                held.clear()
                continue
            if self.behaviour.delay:
                await asyncio.sleep(self.behaviour.delay)
            yield self._answer(request)

    def cosign(self, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
        """Cosign like a witness that checks nothing."""
        self.updates.append(request.update)
        answer = pb.ReleaseAnswer(request_id=request.request_id, custodian=self.id, cosignatures=b"")
        if request.update.cosign:
            checkpoint = Checkpoint.parse(parse_note(request.update.checkpoint).text)
            self.ledger_size = checkpoint.size
            lines = self.cosigner.cosign(checkpoint, int(self.now()))
            answer.cosignatures = "".join(line.line() for line in lines).encode()
        return answer

    def _answer(self, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
        answer = pb.ReleaseAnswer(request_id=request.request_id, custodian=self.behaviour.name or self.id)
        if self.behaviour.refusal is not None:
            answer.refusal.CopyFrom(to_status(self.behaviour.refusal))
            return answer
        answer.share.key_id = "k1"
        answer.share.epoch = 1
        answer.share.window = window_of(self.now()) + self.behaviour.window_shift
        answer.share.sealed = secrets.token_bytes(self.behaviour.sealed)
        answer.share.signature = bytes(64)
        with suppress(KeyquorumError):  # some tests send no real leaf
            leaf, share = ReleaseEntry.parse(request.leaf), answer.share
            share.key_id, share.epoch = leaf.key_id, leaf.epoch
            about = bytes.fromhex(leaf.manifest_sha256), leaf.hash(), self.id, leaf.key_id, leaf.epoch
            signed = sign_answer(ANSWER_KEY, *about, share.window, share.sealed)
            (signed,) = sign_receipts([(signed, *about[:2])], self.identity)
            share.signature, share.identity_signature = signed.signature, signed.identity_signature
        return answer

    def now(self) -> int:
        return int(time.time()) + self.behaviour.clock_shift

    async def GetWindow(self, request: pb.GetWindowRequest, context: Any) -> pb.GetWindowResponse:
        window = make_window(
            CLUSTER, self.id, window_of(self.now()), self._boot, ANSWER_KEY.public_key().public_bytes_raw()
        )
        return pb.GetWindowResponse(statement=window.sign(self.identity))

    async def Newest(self, request: NewestRequest, context: Any) -> NewestResponse:
        """It has no checkpoint and no copies of ledger entries, and claims to have read all, so it is sent none."""
        return NewestResponse(first=1 << 40, end=1 << 40, read=1 << 40)

    async def Describe(self, request: pb.DescribeRequest, context: Any) -> pb.DescribeResponse:
        keys = [pb.KeyEpoch(key_id=key, epoch=epoch, state=state) for key, epoch, state in self.behaviour.keys]
        return pb.DescribeResponse(
            custodian=self.id,
            jurisdiction=self.jurisdiction,
            cluster=CLUSTER,
            keys=keys,
            now=self.now(),
            revocations_version=self.revocations[0],
            revocations_digest=self.revocations[1],
            release_group=self.behaviour.group,
        )


@dataclass
class FakeCommittee:
    """Five custodians, an operator and a coordinator's TLS identity, with a new cluster's roster of all of them."""

    custodians: dict[str, FakeCustodian]
    coordinator: TlsIdentity
    operator: Identity
    log: LogSigner
    roster: Roster

    @classmethod
    async def start(
        cls,
        prepare: Callable[[FakeCustodian], None] = lambda custodian: None,
        rule: dict[str, object] | None = None,
        oldest_release: str = RELEASE,
    ) -> FakeCommittee:
        now = int(time.time())
        coordinator = self_signed(CLUSTER, "coordinator", "main", now=now)
        custodians = {name: FakeCustodian(name, country) for name, country in MEMBERS}
        for custodian in custodians.values():
            prepare(custodian)
            await custodian.start([coordinator.certificate])
        operator = Identity.generate()
        log = LogSigner.generate(f"{CLUSTER}/ledger")
        roster = Roster(
            cluster=CLUSTER,
            version=1,
            issued_at=now - 60,
            expires_at=now + 86400,
            committee="main",
            custodians=tuple(custodian.roster_entry() for custodian in custodians.values()),
            quorum=rule or RULE,
            operators=(Operator("root", operator.public),),
            operator_threshold=1,
            coordinator_tls=(coordinator.certificate.decode(),),
            log_key=log.keys,
            oldest_release=oldest_release,
        )
        return cls(custodians, coordinator, operator, log, roster)

    async def restart(self, name: str) -> None:
        await self.custodians[name].start([self.coordinator.certificate])

    async def stop(self) -> None:
        await asyncio.gather(*(custodian.stop() for custodian in self.custodians.values()))
