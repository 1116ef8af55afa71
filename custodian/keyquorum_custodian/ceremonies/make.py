"""One custodian's part in *generate* and *rotate* ceremonies, which an untrusted coordinator drives.

A custodian signs at most one certificate for each epoch number. It stores the number before it sends the signature. If
the ceremony is cancelled afterwards, the number is never used again, and the next ceremony needs a higher one.

If a ceremony is cancelled after *confirm*, the custodian keeps its seeds but does not use them. It cannot know whether
its signature completed the certificate elsewhere. If it did, *activate* with the complete certificate still makes the
epoch active here. A coordinator can therefore not make a custodian lose seeds that others rely on. The seeds are erased
after a later epoch is active and the key's retention time has passed, or 30 days if it has none.
"""

from __future__ import annotations

import base64
import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass

from keyquorum_core.ceremony import make
from keyquorum_core.ceremony.checks import check_commitments, check_present, check_seeds
from keyquorum_core.ceremony.make import Commitments, EpochCertificate, PartsHeader, Seed
from keyquorum_core.ceremony.parts import (
    CEREMONY_KEY_TYPE,
    CeremonyKey,
    SealedPart,
    check_header,
    check_keys,
    co_holders,
    open_parts,
    parts_header,
    seal_parts,
)
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy
from keyquorum_core.ceremony.statements import CeremonyStatement
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyState, CeremonyStep
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import peek_payload, sign_many
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, compact, loads
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_custodian.ceremonies.context import CeremonyContext, check_move, check_senders, wrong_state
from keyquorum_custodian.decide.ceremonies.making import stale
from keyquorum_custodian.decide.records import ACTIVE, RETIRED, CeremonyRecordRow, EpochRow
from keyquorum_custodian.keys.epochs import Falsify, hold
from keyquorum_custodian.keys.seeds import load
from keyquorum_custodian.trust.data_notices import require_no_slots

_MAX_SHARED = 64 << 20


@dataclass(frozen=True, slots=True)
class ShareStepAnswer:
    """The answer to *share*: a header (DSSE envelope) and one sealed blob for each co-holder that takes part."""

    header: bytes
    parts: tuple[SealedPart, ...]


_ABANDONED_SECONDS = 30 * 86400


class MakeParticipant:
    """One custodian's steps in *generate* and *rotate* ceremonies."""

    def __init__(self, context: CeremonyContext) -> None:
        self._context = context

    # -- propose, share --------------------------------------------------------------------------------------------

    async def propose(self, row: CeremonyRecordRow, plan: CeremonyPlan, *, fresh: bool) -> bytes:
        """Accept the plan: generate a key for this ceremony, and return it signed. ``fresh``: the row is not stored
        yet."""
        context = self._context
        recipient, answer = await context.work(self._make_key, plan)
        with context.keystore.transaction():
            context.store_proposal(row, answer, fresh=fresh)
            context.keystore.save_ceremony_key(row.ceremony_id, recipient)
        return answer

    def _make_key(self, plan: CeremonyPlan) -> tuple[RecipientKey, bytes]:
        recipient = RecipientKey.generate(plan.suite)
        key = CeremonyKey(plan.digest, self._context.me, recipient.public)
        return recipient, self._say(CEREMONY_KEY_TYPE, key)

    def key_again(self, stored: bytes) -> bytes:
        """The answer to a repeated *propose*. Raises ``STATE`` if release 0.3 has stored it without signatures."""
        if stored == _without_signatures(stored, CEREMONY_KEY_TYPE):
            raise StateError(
                Reason.STATE,
                "this rotation began before the custodian was upgraded, and cannot continue",
                next_step="Rotate the key again.",
            )
        return stored

    def went_by(self, row: CeremonyRecordRow) -> tuple[str, ...]:
        """The custodians that take part, as this one recorded them in *share*; empty before that. A coordinator that
        continues another one's ceremony needs them."""
        shared = self._context.keystore.answer(row.ceremony_id, CeremonyStep.SHARE)
        return () if shared is None else tuple(sorted(_header(_stored_header(shared[1])).keys))

    async def share(self, ceremony_id: str, keys: list[bytes]) -> ShareStepAnswer:
        """Draw a random part for each seed that this custodian will hold, and seal it to each co-holder that takes
        part.

        ``keys`` are the signed ceremony keys of all custodians that take part. Raises ``NOT_FOUND``, ``STATE``,
        ``CEREMONY`` (too few custodians take part, or one made an error and is named), ``SIGNATURE…``, ``STORAGE``.
        """
        context = self._context
        row = context.row(ceremony_id)
        request = context.digest(CeremonyStep.SHARE, await self._named(row, keys, CEREMONY_KEY_TYPE))
        stored = context.stored(row, CeremonyStep.SHARE, request, CeremonyState.SHARED)
        if stored is not None:
            return _decode_shared(stored)
        plan = context.plan(row, CeremonyState.SHARED)
        parts, answer, absent = await context.work(self._draw, plan, keys)
        if absent and plan.ordered_by is OrderedBy.POLICY:
            # A rotation retires the stock of confirmed slots. Without these custodians, there would be no new one.
            require_no_slots(context.keystore, plan, absent)
        with context.keystore.transaction():
            context.keystore.insert_parts(row, parts)
            context.keystore.move_ceremony(row.ceremony_id, CeremonyState.SHARED, context.now())
            context.keystore.save_answer(row.ceremony_id, CeremonyStep.SHARE, request, _encode_shared(answer))
        return answer

    def _open_keys(self, envelopes: list[bytes]) -> dict[str, CeremonyKey]:
        keys: dict[str, CeremonyKey] = {}
        for envelope in envelopes:
            key = self._open(envelope, CEREMONY_KEY_TYPE, CeremonyKey)
            # With two keys of one custodian, co-holders could seal to different ones.
            if key.custodian in keys:
                raise make.refused(f"there are two ceremony keys of {key.custodian}", [key.custodian])
            keys[key.custodian] = key
        return keys

    def _draw(self, plan: CeremonyPlan, envelopes: list[bytes]) -> tuple[dict[int, bytes], ShareStepAnswer, list[str]]:
        """This custodian's parts, its answer, and the absent custodians."""
        context, keys = self._context, self._open_keys(envelopes)
        check_keys(plan, keys)
        # A coordinator could leave honest custodians out.
        absent = check_present(plan, keys)
        # This custodian must not give parts to an epoch in which it has no say.
        if context.me not in keys:
            raise make.refused(f"the ceremony key of {context.me} is missing", [context.me])
        parts = make.new_parts(plan.quorum, context.me, os.urandom)
        sealed = seal_parts(plan, context.me, parts, keys)
        header = self._say(make.PARTS_TYPE, parts_header(plan, context.me, keys, sealed))
        return parts, ShareStepAnswer(header, sealed), list(absent)

    # -- deliver, confirm, activate --------------------------------------------------------------------------------

    async def deliver(self, ceremony_id: str, headers: list[bytes], parts: list[SealedPart]) -> bytes:
        """Derive this custodian's seeds from all parts, and return its signed commitments (DSSE envelope).

        ``headers`` are from all custodians that take part, ``parts`` are the ones addressed to this custodian. Raises
        ``NOT_FOUND``, ``STATE``, ``CEREMONY`` (the error names the custodian at fault), ``SIGNATURE…``, ``STORAGE``.
        """
        context = self._context
        row = context.row(ceremony_id)
        named = await self._named(row, headers, make.PARTS_TYPE)
        # A false name could be too long for a label. It is refused below.
        delivered = [transcript(each.sender[:256], each.to.encode(), each.sealed) for each in parts]
        request = context.digest(CeremonyStep.DELIVER, [*named, *delivered])
        stored = context.stored(row, CeremonyStep.DELIVER, request, CeremonyState.DELIVERED)
        if stored is not None:
            return stored
        plan = context.plan(row, CeremonyState.DELIVERED)
        shared = context.keystore.answer(ceremony_id, CeremonyStep.SHARE)
        if shared is None:
            raise wrong_state(row, CeremonyState.DELIVERED)
        said = _stored_header(shared[1])
        before = await self._before(plan)
        falsify = context.canary.falsifier(plan.key_id, plan.policy)
        own, recipient = context.keystore.parts(row), context.keystore.ceremony_key(ceremony_id)
        seeds, answer = await context.work(self._derive, plan, said, headers, parts, own, recipient, before, falsify)
        with context.keystore.transaction():
            context.keystore.replace_parts_by_seeds(row, seeds)
            context.keystore.move_ceremony(ceremony_id, CeremonyState.DELIVERED, context.now())
            context.keystore.save_answer(ceremony_id, CeremonyStep.DELIVER, request, answer)
        return answer

    def _derive(
        self,
        plan: CeremonyPlan,
        said: bytes,
        headers: list[bytes],
        parts: list[SealedPart],
        own: dict[int, bytes],
        recipient: RecipientKey,
        before: Mapping[int, Seed] | None,
        falsify: Falsify | None,
    ) -> tuple[dict[int, bytes], bytes]:
        """This custodian's seeds, and its signed commitments to them. Only a drill sets ``falsify``."""
        context = self._context
        opened = self._open_headers(plan, said, headers)
        given = {context.me: own}
        for sender, part in self._parts_by_sender(plan, set(opened), parts).items():
            given[sender] = open_parts(plan, opened[sender], sender, context.me, part, recipient)
        digests = {name: header.digest for name, header in opened.items()}
        # Custodians that have seen other keys or blobs get other seeds, and so never sign the same certificate.
        bound = make.headers_digest(digests) if self._context.is_bound(plan.kind) else b""
        seeds = make.derive_seeds(plan.quorum, plan.ceremony_id, context.me, given, opened.keys(), before, bound)
        commitments = Commitments.to_seeds(plan, context.me, falsify(seeds) if falsify else seeds, digests)
        return seeds, self._say(make.COMMITMENTS_TYPE, commitments)

    async def _before(self, plan: CeremonyPlan) -> Mapping[int, Seed] | None:
        """This custodian's seeds of the epoch that is rotated, which is the key's newest; None for *generate*."""
        if plan.kind is not CeremonyKind.ROTATE:
            return None
        row = self._context.keystore.newest_epoch(plan.key_id)
        if row is None or row.state != ACTIVE:
            raise stale(self._context, plan)
        return await self._context.seeds(row)

    async def confirm(self, ceremony_id: str, commitments: list[bytes]) -> bytes:
        """Check that all holders of each seed committed to the same value. Returns the epoch certificate with this
        custodian's signature.

        Raises ``NOT_FOUND``, ``STATE``, ``CEREMONY`` (the error names custodians and values), ``SIGNATURE…``,
        ``STORAGE``.
        """
        context = self._context
        row = context.row(ceremony_id)
        request = context.digest(CeremonyStep.CONFIRM, await self._named(row, commitments, make.COMMITMENTS_TYPE))
        stored = context.stored(row, CeremonyStep.CONFIRM, request, CeremonyState.CONFIRMED)
        if stored is not None:
            return stored
        plan = context.plan(row, CeremonyState.CONFIRMED)
        answer = await context.work(self._agree, plan, commitments, await context.seeds(row))
        with context.keystore.transaction():
            context.keystore.sign_epoch(row.key_id, row.epoch, ceremony_id)
            context.keystore.move_ceremony(ceremony_id, CeremonyState.CONFIRMED, context.now())
            context.keystore.save_answer(ceremony_id, CeremonyStep.CONFIRM, request, answer)
        return answer

    def _agree(self, plan: CeremonyPlan, commitments: list[bytes], seeds: Mapping[int, Seed]) -> bytes:
        """Build the certificate from the commitments, and sign it."""
        context = self._context
        stated: dict[str, Commitments] = {}
        for envelope in commitments:
            statement = self._open(envelope, make.COMMITMENTS_TYPE, Commitments)
            # A custodian could commit to two values, and let the order decide.
            if statement.custodian in stated:
                raise make.refused(
                    f"there are two statements of commitments from {statement.custodian}", [statement.custodian]
                )
            stated[statement.custodian] = statement
        certificate = check_commitments(plan, plan.quorum, stated)
        # This custodian must not sign a certificate that calls it absent.
        if context.me in certificate.absent:
            raise make.refused(f"the commitments of {context.me} are missing", [context.me])
        # The others could certify seeds that this custodian does not hold.
        check_seeds(certificate, context.me, seeds)
        return context.sign(make.CERTIFICATE_TYPE, certificate.to_payload())

    async def activate(self, ceremony_id: str, certificate: bytes, *, durable: bool = True) -> None:
        """Make the epoch active and the one before retired. ``certificate`` must have the signatures of all custodians
        that took part. If the ledger decides, it must have decided on it (``LEDGER_UNWITNESSED``). A caller
        that repeats this after a power failure does not need it to be ``durable``.

        Raises ``NOT_FOUND``, ``STATE``, ``KEY_STATE`` (this custodian lost the seeds), ``SIGNATURE…``, ``CEREMONY``
        (this custodian signed another certificate), ``STORAGE``.
        """
        context, store = self._context, self._context.keystore
        row = context.row(ceremony_id)
        held = store.epoch(row.key_id, row.epoch) if row.state is CeremonyState.ACTIVE else None
        if held is not None and held.certificate == certificate:  # the ledger has brought it first
            return
        confirmed = store.answer(ceremony_id, CeremonyStep.CONFIRM)
        # A coordinator could activate an epoch whose seeds this custodian never confirmed.
        if confirmed is None:
            raise wrong_state(row, CeremonyState.ACTIVE)
        # A cancelled ceremony keeps its seeds only if it was confirmed.
        if row.state is CeremonyState.CANCELLED and row.cancelled_from is not CeremonyState.CONFIRMED:
            raise wrong_state(row, CeremonyState.ACTIVE)
        found = await context.certificates.open(certificate, context.work)
        signed = await context.read(_signed, confirmed[1])
        # A coordinator could store this ceremony's seeds under another epoch's certificate.
        if found.to_payload() != signed:
            raise RefusedError(
                Reason.CEREMONY,
                "this is not the certificate that this custodian confirmed",
                expected=hashlib.sha256(signed).hexdigest(),
                actual=found.digest,
            )
        row = context.row(ceremony_id)  # the ledger may have activated the epoch meanwhile
        if row.state is CeremonyState.ACTIVE:
            if store.epoch(row.key_id, row.epoch) is None:
                raise self._lost(row)
            return
        # Redundant: the checks above leave only states that may become active. It keeps the table in charge.
        check_move(row, CeremonyState.ACTIVE)
        # Otherwise a coordinator could give some custodians an epoch that the others never see.
        context.require_committed(found)
        await self._enter(found, compact(certificate, make.MAX_CERTIFICATE), row, durable)

    def _lost(self, row: CeremonyRecordRow) -> StateError:
        return StateError(
            Reason.KEY_STATE,
            f"this custodian lost epoch {row.epoch} of key {row.key_id}",
            expected="the epoch in the keystore",
            actual="none",
            next_step=f"Repair it: keyquorum key repair {row.key_id} --custodian {self._context.me}",
            details={"stale": self._context.me},
        )

    async def _enter(self, found: EpochCertificate, envelope: bytes, row: CeremonyRecordRow, durable: bool) -> None:
        """Store the epoch as active, and retire older epochs, in one transaction. If a newer epoch is already active
        because this certificate came late, the epoch is stored as retired."""
        context, store, now = self._context, self._context.keystore, self._context.now()
        seeds = await load(store, row, context.work)
        if not seeds and found.plan.quorum.indices_of(context.me):
            raise self._lost(row)
        followed = store.followed_at(row.key_id, row.epoch)
        state = ACTIVE if followed is None else RETIRED
        epoch = EpochRow(row.key_id, row.epoch, row.ceremony_id, envelope, state, followed)
        held = await context.work(hold, found, epoch, seeds, context.me)
        # A coordinator could hold a certificate back until the epoch is destroyed.
        context.require_not_erased(row.key_id, row.epoch)
        newest = max(row.epoch, context.newest_number(row.key_id))
        # Abandoned seeds are destroyed in a token at once, so their rows must not come back.
        with store.transaction(durable=durable or store.token_seeds is not None):
            store.move_ceremony(row.ceremony_id, CeremonyState.ACTIVE, now)
            store.insert_epoch(epoch, now)
            store.retire_epochs(row.key_id, newest, now)
            # The coordinator could delay a decision, so that the seeds of another valid epoch look abandoned.
            retention = found.plan.policy.retain_seconds
            kept_for = _ABANDONED_SECONDS if retention is None else retention
            for each in store.abandoned(row.key_id, row.epoch, now - kept_for):
                if not context.is_completed(each):
                    store.drop_secrets(each)
        context.epochs.add(held, now)
        context.epochs.retire_before(row.key_id, newest, now)

    # -- helpers of the steps --------------------------------------------------------------------------------------

    def _open[S: CeremonyStatement](self, envelope: bytes, payload_type: str, kind: type[S]) -> S:
        return self._context.open_said(envelope, payload_type, kind.parse, kind.NAME)

    def _say(self, payload_type: str, statement: CeremonyStatement) -> bytes:
        return self._context.sign(payload_type, statement.to_payload())

    async def _named(self, row: CeremonyRecordRow, envelopes: list[bytes], payload_type: str) -> list[bytes]:
        """The envelopes as they count for a request's digest.

        For bound seeds, a custodian of release 0.3 can repeat a statement with new signatures.
        """
        if not self._context.is_bound(row.kind):
            return envelopes
        return await self._context.work(lambda: [_without_signatures(each, payload_type) for each in envelopes])

    def _open_headers(self, plan: CeremonyPlan, said: bytes, envelopes: list[bytes]) -> dict[str, PartsHeader]:
        """The headers of all custodians that take part, by name. Checks that all sealed to the same keys as this
        one, whose stored header is ``said``."""
        mine = _header(said)
        opened: dict[str, PartsHeader] = {}
        for envelope in envelopes:
            header = self._open(envelope, make.PARTS_TYPE, PartsHeader)
            name = header.custodian
            # A custodian could sign two headers, and let the order decide.
            if name in opened:
                raise make.refused(f"there are two parts headers of {name}", [name])
            check_header(plan, header, name)
            # A coordinator could show custodians different groups, or different keys.
            if header.keys != mine.keys:
                raise make.refused(
                    f"{name} sealed its parts to other ceremony keys than this custodian",
                    [name],
                    expected=", ".join(f"{each}: {digest}" for each, digest in sorted(mine.keys.items())),
                    actual=", ".join(f"{each}: {digest}" for each, digest in sorted(header.keys.items())),
                )
            opened[name] = header
        # It could leave out an honest custodian's randomness.
        check_senders("parts headers", set(mine.keys), set(opened))
        return opened

    def _parts_by_sender(self, plan: CeremonyPlan, present: set[str], parts: list[SealedPart]) -> dict[str, SealedPart]:
        me = self._context.me
        by_sender = {part.sender: part for part in parts if part.to == me}
        # It could add a second blob of one sender, or one that is meant for another custodian.
        if len(by_sender) != len(parts):
            raise RefusedError(
                Reason.CEREMONY,
                "some parts are not addressed to this custodian, or one sender has two",
                expected=f"one blob from each co-holder, to {me}",
                actual=f"{len(parts)} blobs, {len(by_sender)} of them usable",
            )
        check_senders("parts", set(co_holders(plan.quorum, me)) & present, set(by_sender))
        return by_sender


def _without_signatures(envelope: bytes, payload_type: str) -> bytes:
    return sign_many((), payload_type, peek_payload(envelope, payload_type, "a ceremony's statement"))


def _header(envelope: bytes) -> PartsHeader:
    """This custodian's own parts header, from its stored answer."""
    return PartsHeader.parse(peek_payload(envelope, make.PARTS_TYPE, "this custodian's parts header"))


def _signed(envelope: bytes) -> bytes:
    """The certificate that this custodian signed, from its stored answer."""
    return peek_payload(envelope, make.CERTIFICATE_TYPE, "this custodian's epoch certificate", make.MAX_CERTIFICATE)


def _encode_shared(shared: ShareStepAnswer) -> bytes:
    parts = [
        {"from": part.sender, "to": part.to, "sealed": base64.b64encode(part.sealed).decode()} for part in shared.parts
    ]
    return jcs.dumps({"header": base64.b64encode(shared.header).decode(), "parts": parts})


def _stored_fields(answer: bytes) -> Fields:
    return Fields(loads(answer, "stored parts", max_bytes=_MAX_SHARED), "stored parts")


def _stored_header(answer: bytes) -> bytes:
    return _stored_fields(answer).base64("header", max_bytes=_MAX_SHARED)


def _decode_shared(answer: bytes) -> ShareStepAnswer:
    fields = _stored_fields(answer)
    header = fields.base64("header", max_bytes=_MAX_SHARED)
    parts = []
    for item in fields.list("parts", max_items=64):
        entry = Fields(item, "stored part")
        sealed = entry.base64("sealed", max_bytes=_MAX_SHARED)
        parts.append(SealedPart(entry.text("from"), entry.text("to"), sealed))
    return ShareStepAnswer(header, tuple(parts))
