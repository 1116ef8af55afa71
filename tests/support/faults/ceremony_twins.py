"""Custodians that lie in ceremonies.

A twin is one custodian, with its own identity and keystore. It answers one method wrongly, with one of the lies in
:mod:`tests.support.faults.ceremony_lies`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from keyquorum_core.ceremony import make
from keyquorum_core.ceremony.destroy import CONSENT_TYPE, DESTRUCTION_RECEIPT_TYPE, Consent, DestructionReceipt
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, COMMITMENTS_TYPE, PARTS_TYPE, Commitments, EpochCertificate
from keyquorum_core.ceremony.parts import (
    CEREMONY_KEY_TYPE,
    CeremonyKey,
    SealedPart,
    parts_header,
    parts_info,
    seal_parts,
    shared_indices,
)
from keyquorum_core.ceremony.plan import CeremonyPlan, new_ceremony_id
from keyquorum_core.ceremony.rebuild import (
    GIFT_TYPE,
    REBUILD_RECEIPT_TYPE,
    REBUILD_REQUEST_TYPE,
    Gift,
    RebuildReceipt,
    RebuildRequest,
    gift_info,
    seal_gift,
)
from keyquorum_core.ceremony.states import REBUILDING, CeremonyKind, CeremonyStep
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.crypto.signing import Identity, peek_payload, sign
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.custodian import Committee
from tests.support.scenes.ceremony_kinds import LOST, ApprovingLink

__all__ = [
    "LIAR",
    "VICTIM",
    "Behaviour",
    "Lie",
    "Phase",
    "Twin",
    "is_late",
    "is_silent",
    "links_with",
    "pretends",
]

LIAR, VICTIM = "is-1", "ch-1"
Lie = Callable[["Twin", Any], Any]
"""A function that turns a twin's honest answer into a false one."""


class Behaviour(StrEnum):
    EQUIVOCATING = "equivocating"
    SILENT = "silent"
    """The custodian receives nothing and does nothing."""
    LATE = "late"
    """The custodian does the step, but answers after the caller has stopped waiting."""
    REPLAYING = "replaying"
    """The custodian sends an answer from an earlier ceremony."""
    WRONG_EPOCH = "wrong epoch"
    SHORT_LIST = "short list"
    LONG_LIST = "long list"
    DUPLICATE_INDEX = "duplicate index"


@dataclass(frozen=True)
class Phase:
    """A step of one kind of ceremony, and which custodian lies in it.

    In a rebuild, that is the target or a co-holder.
    """

    kind: CeremonyKind
    step: CeremonyStep
    target: bool = False

    @property
    def liar(self) -> str:
        return LOST if self.target else LIAR

    def __str__(self) -> str:
        role = ("-target" if self.target else "-giver") if self.kind in REBUILDING else ""
        return f"{self.kind}-{self.step}{role}"


class Twin:
    """The liar of one ceremony, in one phase of it."""

    def __init__(self, committee: Committee, plan: CeremonyPlan, phase: Phase, lie: Lie) -> None:
        self.plan = plan
        self.me = me = phase.liar
        self.method = str(phase.step).capitalize()
        self.lie = lie
        self.store = committee.open(me).keystore
        self.identity = self.store.identity()
        self.now = int(committee.clock())
        self.request: Any = None

    async def answer(self, request: Any, honest: Callable[[], Awaitable[Any]]) -> Any:
        """Return the false answer. The honest answer is computed first, unless the lie is in :data:`UNHEARING`."""
        self.request = request
        return self.lie(self, None if self.lie in UNHEARING else await honest())

    def signed(self, payload_type: str, payload: bytes, by: Identity | None = None) -> bytes:
        return sign(by or self.identity, payload_type, payload)

    # -- making --------------------------------------------------------------------------------------------------------

    def proposes(self, answer: pb.ProposeResponse, **changes: Any) -> pb.ProposeResponse:
        """Answer with the twin's ceremony key, with ``changes`` applied."""
        payload = replace(_ceremony_key(answer.statement), **changes).to_payload()
        return pb.ProposeResponse(statement=self.signed(CEREMONY_KEY_TYPE, payload), ceremony_keys=True)

    @property
    def keys(self) -> dict[str, CeremonyKey]:
        """The ceremony keys that the twin must seal its parts to."""
        found = [_ceremony_key(envelope) for envelope in self.request.keys]
        return {each.custodian: each for each in found}

    def header(self, parts: tuple[SealedPart, ...], **changes: Any) -> pb.ShareResponse:
        """Answer with these parts and a matching header, with ``changes`` applied to the header."""
        made = replace(parts_header(self.plan, self.me, self.keys, parts), **changes)
        wire = [pb.SealedParts(**{"from": part.sender}, to=part.to, sealed=part.sealed) for part in parts]
        return pb.ShareResponse(header=self.signed(PARTS_TYPE, made.to_payload()), parts=wire)

    def parts(self, plan: CeremonyPlan | None = None) -> dict[str, SealedPart]:
        """Return fresh parts, by recipient."""
        plan = plan or self.plan
        drawn = make.new_parts(plan.quorum, self.me)
        return {part.to: part for part in seal_parts(plan, self.me, drawn, self.keys)}

    def instead(self, plaintext: bytes) -> pb.ShareResponse:
        """Answer with fresh parts, but send ``plaintext`` to :data:`VICTIM`."""
        public = self.keys[VICTIM].hpke
        info = parts_info(self.plan.ceremony_id, self.me, VICTIM, public)
        blob = SealedPart(self.me, VICTIM, seal(public, plaintext, info))
        return self.header(tuple({**self.parts(), VICTIM: blob}.values()))

    def commitments(self, answer: pb.DeliverResponse) -> Commitments:
        return Commitments.parse(peek_payload(answer.commitments, COMMITMENTS_TYPE, "commitments"))

    def commits(self, stated: Commitments | bytes) -> pb.DeliverResponse:
        payload = stated if isinstance(stated, bytes) else stated.to_payload()
        return pb.DeliverResponse(commitments=self.signed(COMMITMENTS_TYPE, payload))

    def certificate(self, answer: pb.ConfirmResponse) -> EpochCertificate:
        return EpochCertificate.parse(peek_payload(answer.certificate, CERTIFICATE_TYPE, "certificate"))

    def certifies(self, payload: bytes) -> pb.ConfirmResponse:
        return pb.ConfirmResponse(certificate=self.signed(CERTIFICATE_TYPE, payload))

    # -- rebuilding, destroying ----------------------------------------------------------------------------------------

    def seeds(self, epoch: int) -> dict[int, bytes]:
        row = self.store.epoch("key-1", epoch)
        assert row is not None
        return dict(self.store.seeds(row))

    def shared(self) -> dict[int, bytes]:
        """The correct seeds that the twin shares with the target."""
        seeds = self.seeds(self.plan.epoch)
        return {index: seeds[index] for index in shared_indices(self.plan.quorum, self.me, self.plan.target)}

    @property
    def to(self) -> bytes:
        """The key that the target wants its seeds sealed to."""
        return RebuildRequest.parse(peek_payload(self.request.request, REBUILD_REQUEST_TYPE, "request")).hpke

    def gives(self, gift: Gift, sealed: bytes) -> pb.GiveResponse:
        return pb.GiveResponse(statement=self.signed(GIFT_TYPE, gift.to_payload()), sealed=sealed)

    def gives_seeds(self, seeds: Mapping[int, bytes], plan: CeremonyPlan | None = None) -> pb.GiveResponse:
        return self.gives(*seal_gift(plan or self.plan, self.me, seeds, self.to))

    def gives_bytes(self, plaintext: bytes) -> pb.GiveResponse:
        target = self.plan.target
        sealed = seal(self.to, plaintext, gift_info(self.plan.ceremony_id, self.me, target, self.to))
        return self.gives(Gift(self.plan.digest, self.me, target, hashlib.sha256(sealed).hexdigest()), sealed)

    def requests(self, answer: pb.ProposeResponse, by: Identity | None = None, **changes: Any) -> pb.ProposeResponse:
        """Answer with the twin's rebuild request, with ``changes`` applied."""
        honest = RebuildRequest.parse(peek_payload(answer.statement, REBUILD_REQUEST_TYPE, "request"))
        payload = replace(honest, **changes).to_payload()
        return pb.ProposeResponse(statement=self.signed(REBUILD_REQUEST_TYPE, payload, by), ceremony_keys=True)

    def rebuilt(self, answer: pb.RestoreResponse, **changes: Any) -> pb.RestoreResponse:
        receipt = RebuildReceipt.parse(peek_payload(answer.receipt, REBUILD_RECEIPT_TYPE, "receipt"))
        payload = replace(receipt, **changes).to_payload()
        return pb.RestoreResponse(receipt=self.signed(REBUILD_RECEIPT_TYPE, payload))

    def consents(self, **changes: Any) -> pb.ProposeResponse:
        payload = replace(Consent(self.plan.digest, self.me), **changes).to_payload()
        return pb.ProposeResponse(statement=self.signed(CONSENT_TYPE, payload))

    def erased(self, answer: pb.EraseResponse, **changes: Any) -> pb.EraseResponse:
        receipt = DestructionReceipt.parse(peek_payload(answer.receipt, DESTRUCTION_RECEIPT_TYPE, "receipt"))
        payload = replace(receipt, **changes).to_payload()
        return pb.EraseResponse(receipt=self.signed(DESTRUCTION_RECEIPT_TYPE, payload))

    # -- other plans ---------------------------------------------------------------------------------------------------

    @property
    def earlier(self) -> CeremonyPlan:
        """The same plan with another id, as if it had been ordered earlier and abandoned."""
        return replace(self.plan, ceremony_id=new_ceremony_id())

    @property
    def next_epoch(self) -> CeremonyPlan:
        return replace(self.plan, epoch=self.plan.epoch + 1)


def _ceremony_key(envelope: bytes) -> CeremonyKey:
    return CeremonyKey.parse(peek_payload(envelope, CEREMONY_KEY_TYPE, "ceremony key"))


# -- what is not lied about, but left out ------------------------------------------------------------------------------


def is_silent(twin: Twin, answer: Any) -> Any:
    raise UnavailableError(Reason.UNAVAILABLE, f"{twin.me} does not answer")


def is_late(twin: Twin, answer: Any) -> Any:
    raise UnavailableError(Reason.UNAVAILABLE, f"{twin.me} does not answer in time")


def pretends(twin: Twin, answer: Any) -> Any:
    """Claim to have activated the epoch without doing so."""
    return pb.ActivateResponse()


UNHEARING = (is_silent, pretends)


# -- on the wire ------------------------------------------------------------------------------------------------------


def links_with(twin: Twin | None) -> type[ApprovingLink]:
    """Return a class of links in which ``twin`` answers for its custodian."""

    class Link(ApprovingLink):
        async def call(self, method: str, request: Any) -> Any:
            if twin is None or (self.id, method) != (twin.me, twin.method):
                return await super().call(method, request)
            return await twin.answer(request, lambda: super(Link, self).call(method, request))

    return Link
