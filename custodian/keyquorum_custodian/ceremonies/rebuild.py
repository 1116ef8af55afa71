"""One custodian's part in *repair* and *replace* ceremonies: as the target that is rebuilt, or as a co-holder.

The target checks each seed against the epoch's certificate, and stores all of its seeds or none. A co-holder gives only
the seeds that the quorum assigns to the target. It needs a recent request, signed with the target's key in the roster
in force. If the target's keys are not the ones that the epoch was certified with, the ceremony is a *replace*, which
needs the approval of this custodian's own operator.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from keyquorum_core.ceremony.make import MAX_CERTIFICATE, EpochCertificate, refused
from keyquorum_core.ceremony.parts import SealedPart, shared_indices
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.rebuild import (
    GIFT_TYPE,
    REBUILD_RECEIPT_TYPE,
    REBUILD_REQUEST_TYPE,
    Gift,
    RebuildReceipt,
    RebuildRequest,
    check_gift,
    check_request,
    choose,
    lacking_error,
    open_gift,
    seal_gift,
)
from keyquorum_core.ceremony.states import MAKING, CeremonyState, CeremonyStep
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.decide.ceremonies.rebuilding import require_vouched
from keyquorum_custodian.decide.records import ACTIVE, DESTROYED, RETIRED, CeremonyRecordRow, EpochRow
from keyquorum_custodian.keys.epochs import hold
from keyquorum_custodian.keystore.records import Accusation, plain


class RebuildParticipant:
    """One custodian's steps in *repair* and *replace* ceremonies."""

    def __init__(self, context: CeremonyContext) -> None:
        self._context = context

    # -- propose ---------------------------------------------------------------------------------------------------

    async def propose(self, row: CeremonyRecordRow, plan: CeremonyPlan, *, fresh: bool) -> bytes:
        """Accept the plan. The target generates a key for this ceremony, and returns its signed request; co-holders
        return nothing. ``fresh``: the row is not stored yet."""
        context = self._context
        recipient = await context.work(RecipientKey.generate, plan.suite) if plan.target == context.me else None
        answer = await self._request(plan, recipient) if recipient is not None else b""
        # An erasure does not wait for this step. A key that is stored after it would open recorded gifts for good.
        context.require_not_erased(plan.key_id, plan.epoch)
        with context.keystore.transaction():
            if recipient is not None:
                context.keystore.save_ceremony_key(row.ceremony_id, recipient)
            context.store_proposal(row, answer, fresh=fresh)
        return answer

    async def repeat(self, row: CeremonyRecordRow, plan: CeremonyPlan) -> bytes:
        """The answer to a repeated *propose*: the target signs its request for the same key again, with the current
        time."""
        if plan.target != self._context.me:
            return b""
        return await self._request(plan, self._context.keystore.ceremony_key(row.ceremony_id))

    async def _request(self, plan: CeremonyPlan, recipient: RecipientKey) -> bytes:
        context = self._context
        request = RebuildRequest(plan.digest, context.me, recipient.public, context.now())
        return await context.work(context.sign, REBUILD_REQUEST_TYPE, request.to_payload())

    # -- give, restore ---------------------------------------------------------------------------------------------

    async def give(self, ceremony_id: str, request: bytes) -> tuple[bytes, bytes]:
        """Give the target its seeds: returns the signed statement (DSSE envelope) and the sealed blob that it names.

        ``request`` is the target's signed request. A co-holder seals seeds to only one key in a ceremony. Repeated
        requests for that key get the same answer. Raises ``NOT_FOUND``, ``STATE``, ``KEY_STATE``, ``STALE``,
        ``CEREMONY``, ``SIGNATURE…``, ``STORAGE``.
        """
        context = self._context
        row = context.row(ceremony_id)
        plan = context.in_force(row)
        to = await context.work(self._open_request, plan, request)
        wanted = hashlib.sha256(to).digest()
        stored = context.stored(row, CeremonyStep.GIVE, wanted, CeremonyState.GIVEN)
        if stored is not None:
            return _decode_gift(stored)
        plan = context.plan(row, CeremonyState.GIVEN)
        epoch = context.keystore.epoch(plan.key_id, plan.epoch)
        if epoch is None or epoch.state == DESTROYED:
            raise StateError(
                Reason.KEY_STATE, f"this custodian no longer holds epoch {plan.epoch} of key {plan.key_id}"
            )
        if not shared_indices(plan.quorum, context.me, plan.target):
            raise refused(f"{context.me} shares no seeds with the custodian to be rebuilt", [context.me])
        statement, sealed = await context.work(self._gift, plan, plain(await context.seeds(epoch)), to)
        # The epoch could have been destroyed while its seeds were sealed.
        context.require_not_erased(plan.key_id, plan.epoch)
        with context.keystore.transaction():
            context.keystore.move_ceremony(ceremony_id, CeremonyState.GIVEN, context.now())
            context.keystore.save_answer(ceremony_id, CeremonyStep.GIVE, wanted, _encode_gift(statement, sealed))
        return statement, sealed

    def _open_request(self, plan: CeremonyPlan, envelope: bytes) -> bytes:
        """Check the target's request, and return the key to which its seeds must be sealed."""
        payload = self._context.open_from(envelope, REBUILD_REQUEST_TYPE, plan.target, "rebuild request")
        request = RebuildRequest.parse(payload)
        check_request(plan, request, self._context.now())
        return request.hpke

    def _gift(self, plan: CeremonyPlan, seeds: dict[int, bytes], to: bytes) -> tuple[bytes, bytes]:
        context = self._context
        gift, sealed = seal_gift(plan, context.me, seeds, to)
        return context.sign(GIFT_TYPE, gift.to_payload()), sealed

    async def restore(self, ceremony_id: str, certificate: bytes, gifts: Sequence[tuple[bytes, SealedPart]]) -> bytes:
        """Take this custodian's seeds from the co-holders' gifts, and start to use the epoch. Returns the signed
        receipt.

        Raises ``NOT_FOUND``, ``STATE``, ``SIGNATURE…``, ``STORAGE``. Raises ``CEREMONY`` if no co-holder gave the right
        value of a seed: the error names those that gave wrong values, and only the evidence against them is stored.
        """
        context, store = self._context, self._context.keystore
        row = context.row(ceremony_id)
        done = store.answer(ceremony_id, CeremonyStep.RESTORE)
        if done is not None:  # the rebuild is complete, so other gifts change nothing
            return done[1]
        plan = context.plan(row, CeremonyState.RESTORED)
        found = await context.certificates.open(certificate, context.work)
        # A coordinator could plant another epoch than the one that was checked.
        if found.digest != plan.certificate:
            raise RefusedError(
                Reason.CEREMONY, "this is not the plan's certificate", expected=plan.certificate, actual=found.digest
            )
        recipient = store.ceremony_key(ceremony_id)
        given = {}
        for statement, part in gifts:  # one at a time: together they may be a million seeds
            # A second gift could hide the wrong seeds of the first.
            if part.sender in given:
                raise refused(f"there are two gifts of {part.sender}", [part.sender])
            given[part.sender] = await context.work(self._open_gift, plan, statement, part, recipient)
        rebuilt = await context.work(choose, found, context.me, given)
        statements = {part.sender: (statement, part.sealed) for statement, part in gifts}
        accusations = [
            Accusation(ceremony_id, name, f"{count} seeds were not the certified ones", *statements[name])
            for name, count in sorted(rebuilt.wrong.items())
        ]
        if rebuilt.lacking:
            with store.transaction():
                for accusation in accusations:
                    store.save_accusation(accusation, context.now())
            raise lacking_error(found, context.me, rebuilt)
        # Former custodians could invent an epoch whose seeds they all know.
        require_vouched(context, row, found, given)
        receipt = RebuildReceipt(plan.digest, context.me, found.digest, len(rebuilt.seeds), rebuilt.wrong)
        answer = await context.work(context.sign, REBUILD_RECEIPT_TYPE, receipt.to_payload())
        request = context.digest(CeremonyStep.RESTORE, [*(transcript(n, *both) for n, both in statements.items())])
        await self._enter(row, found, certificate, rebuilt.seeds, accusations, request, answer)
        return answer

    def _open_gift(
        self, plan: CeremonyPlan, statement: bytes, part: SealedPart, recipient: RecipientKey
    ) -> dict[int, bytes] | None:
        """The seeds that a co-holder gave. None if its signature is good but its blob is unusable."""
        payload = self._context.open_from(statement, GIFT_TYPE, part.sender, "gift")
        check_gift(plan, Gift.parse(payload), part.sender, part.sealed)
        try:
            return open_gift(plan, part, recipient)
        except KeyquorumError:
            return None

    async def _enter(
        self,
        row: CeremonyRecordRow,
        found: EpochCertificate,
        envelope: bytes,
        seeds: Mapping[int, bytes],
        accusations: Sequence[Accusation],
        request: bytes,
        answer: bytes,
    ) -> None:
        context, store, now = self._context, self._context.keystore, self._context.now()
        plan = found.plan
        followed = store.followed_at(plan.key_id, plan.epoch)
        state = ACTIVE if followed is None else RETIRED
        epoch = EpochRow(plan.key_id, plan.epoch, plan.ceremony_id, compact(envelope, MAX_CERTIFICATE), state, followed)
        held = await context.work(hold, found, epoch, dict(sorted(seeds.items())), context.me)
        # The epoch could have been destroyed while the gifts were opened.
        context.require_not_erased(plan.key_id, plan.epoch)
        newest = max(plan.epoch, context.newest_number(plan.key_id))
        unfinished, namesake = [*store.ceremonies_of(plan.key_id, plan.epoch)], store.ceremony(plan.ceremony_id)
        # The coordinator could have begun another ceremony with the epoch's id, so that its seeds are in the way.
        if namesake is not None and namesake not in unfinished:
            unfinished.append(namesake)
        with store.transaction():
            # Remove seeds that an unfinished ceremony for this epoch left. Only the certified ones count.
            for other in unfinished:
                store.drop_secrets(other.ceremony_id)
                if other.kind in MAKING and other.state not in (CeremonyState.ACTIVE, CeremonyState.CANCELLED):
                    store.move_ceremony(
                        other.ceremony_id, CeremonyState.CANCELLED, now, f"rebuilt by {row.ceremony_id}"
                    )
            store.insert_seeds(plan.ceremony_id, plan.key_id, plan.epoch, seeds)
            store.insert_epoch(epoch, now)
            store.take_epoch(plan.key_id, plan.epoch, plan.ceremony_id)
            store.retire_epochs(plan.key_id, newest, now)
            store.drop_ceremony_key(row.ceremony_id)
            for accusation in accusations:
                store.save_accusation(accusation, now)
            store.move_ceremony(row.ceremony_id, CeremonyState.RESTORED, now)
            store.save_answer(row.ceremony_id, CeremonyStep.RESTORE, request, answer)
        context.epochs.add(held, now)
        context.epochs.retire_before(plan.key_id, newest, now)


def _encode_gift(statement: bytes, sealed: bytes) -> bytes:
    return len(statement).to_bytes(4, "big") + statement + sealed


def _decode_gift(answer: bytes) -> tuple[bytes, bytes]:
    size = 4 + int.from_bytes(answer[:4], "big")
    return answer[4:size], answer[size:]
