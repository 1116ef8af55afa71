"""One custodian's part in *repair* and *replace* ceremonies: as the target that is rebuilt, or as a co-holder.

The target checks each seed against the epoch's certificate, and stores all of its seeds or none. A co-holder gives only
the seeds that the quorum assigns to the target. It needs a recent request, signed with the target's key in the roster
in force. If the target's keys are not the ones that the epoch was certified with, the ceremony is a *replace*, which
needs the approval of this custodian's own operator.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import MAX_CERTIFICATE, EpochCertificate, refused
from keyquorum_core.ceremony.parts import SealedPart, shared_indices
from keyquorum_core.ceremony.plan import CeremonyPlan, check_plan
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
from keyquorum_core.ceremony.states import MAKING, Kind, State, Step
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.legacy.epoch_lists import HELD, old_epoch
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.ceremonies.context import CeremonySeat
from keyquorum_custodian.keys.epochs import hold
from keyquorum_custodian.keystore.records import (
    ACTIVE,
    DESTROYED,
    RETIRED,
    Accusation,
    CeremonyRow,
    EpochRow,
    cannot_give,
    plain,
)

__all__ = ["Rebuilding"]


class Rebuilding:
    """One custodian's steps in *repair* and *replace* ceremonies."""

    def __init__(self, seat: CeremonySeat) -> None:
        self._seat = seat

    # -- propose ---------------------------------------------------------------------------------------------------

    async def check(self, plan: CeremonyPlan, envelope: bytes) -> None:
        """Check a new plan. ``envelope`` is the epoch certificate that the plan names.

        Raises ``CEREMONY``, ``KEY_STATE``, ``EXISTS``, ``UNSUPPORTED``, ``ROSTER``, ``SIGNATURE…``.
        """
        seat = self._seat
        certificate = await seat.certificates.open(envelope, seat.work)
        check_plan(plan, cluster=seat.roster.cluster, roster_digest=seat.roster_digest, quorum=certificate.plan.quorum)
        # A coordinator could send another certificate than the one that the plan was ordered for.
        _require_in_plan("certificate", expected=plan.certificate, actual=certificate.digest)
        # A plan could name a harmless key or epoch, together with the certificate of another one.
        _require_in_plan("key", expected=plan.key_id, actual=certificate.plan.key_id)
        _require_in_plan("epoch", expected=plan.epoch, actual=certificate.plan.epoch)
        # It could have the seeds sent under weaker encryption than the epoch promises.
        _require_in_plan("suite", expected=plan.suite, actual=certificate.plan.suite)
        # Its author could show a real key as a canary to those who sign and approve it.
        _require_in_plan("policy", expected=plan.policy, actual=certificate.plan.policy)
        row = seat.keystore.epoch(plan.key_id, plan.epoch)
        seat.changes.require_not_erased(plan.key_id, plan.epoch)
        # A quorum of an earlier roster could invent an epoch.
        if not self._is_older_than_ledger(certificate):
            seat.require_decided(certificate)
        if plan.target == seat.me:
            await self._check_lacks(plan, row, certificate)
        else:
            await self._check_holds(plan, row, certificate)

    def _is_older_than_ledger(self, certificate: EpochCertificate) -> bool:
        """Whether the epoch can be from the time before the ledger decided."""
        seat, plan = self._seat, certificate.plan
        if seat.certificates.roster(plan.roster_digest).cluster_id:
            return False
        first = seat.span(plan.key_id).first
        return not first or plan.epoch < first

    def _require_vouched(self, row: CeremonyRow, certificate: EpochCertificate, givers: Collection[str]) -> None:
        """Check that an epoch that is not in the ledger is real. An honest custodian gives only what it holds."""
        seat = self._seat
        if not self._is_older_than_ledger(certificate) or certificate.plan.roster_digest == seat.roster_digest:
            return
        is_quorum = seat.quorum.is_qualified(set(givers) & set(seat.quorum.ids))
        # If this custodian has missed a roster, replaced keys and corrupt custodians can be a quorum.
        if is_quorum and not self._lacks_import(certificate):
            return
        if len(row.signers) >= seat.roster.operator_threshold:
            return
        needed = "a decided import with this epoch" if is_quorum else f"gifts of {seat.quorum.words()}"
        raise RefusedError(
            Reason.CEREMONY,
            f"epoch {row.epoch} of key {row.key_id} is from an earlier roster, and too few custodians vouch for it",
            expected=f"{needed}, or an order of the operators' threshold",
            actual=f"gifts of {', '.join(sorted(givers)) or 'nobody'}",
            next_step=f"If the epoch is real, operators order: keyquorum key repair {row.key_id} --epoch {row.epoch}"
            f" --custodian {seat.me}",
        )

    def _lacks_import(self, certificate: EpochCertificate) -> bool:
        """Whether the ledger decides, but no decided import has this certificate."""
        changes, name = self._seat.changes, f"{certificate.plan.key_id}/{certificate.plan.epoch}"
        if not changes.cluster_id:
            return False
        imported = changes.decided(old_epoch(name))
        return imported is None or imported.means.removesuffix(HELD) != f"{name}/{certificate.digest}"

    async def _check_lacks(self, plan: CeremonyPlan, row: EpochRow | None, certificate: EpochCertificate) -> None:
        if row is None:
            return
        held = await self._seat.certificate_of(row)
        if row.state == DESTROYED:
            raise _destroyed(row)
        if held.digest != certificate.digest:
            raise refused(
                f"{self._seat.me} has another certificate for this epoch: the epoch was made twice",
                [self._seat.me],
                expected=held.digest,
                actual=certificate.digest,
            )
        raise StateError(
            Reason.EXISTS,
            f"this custodian already holds epoch {plan.epoch} of key {plan.key_id}, so there is nothing to rebuild",
            expected="an epoch that this custodian does not have",
            actual=row.state,
        )

    async def _check_holds(self, plan: CeremonyPlan, row: EpochRow | None, certificate: EpochCertificate) -> None:
        seat = self._seat
        if row is None:
            raise StateError(
                Reason.KEY_STATE,
                f"this custodian cannot help: it does not have epoch {plan.epoch} of key {plan.key_id} either",
                expected="an epoch that this custodian holds",
                actual="none",
                details={"stale": seat.me},
            )
        if row.state == DESTROYED:
            raise _destroyed(row)
        # A restored custodian could hand out seeds that the others have destroyed.
        seat.restore_state.require_served(row.key_id, row.epoch)
        if seat.keystore.token_seeds is not None:
            raise cannot_give()
        held = (await seat.certificate_of(row)).digest
        # Real seeds could be given out under the committee of an invented certificate.
        if held != certificate.digest:
            raise refused(f"{seat.me} has another certificate for this epoch", [seat.me], expected=held)
        now = seat.roster.custodian(plan.target)
        # The coordinator could hide the roster that replaces the target's stolen keys.
        seat.require_current(seat.now())
        then = seat.certificates.certified(certificate, plan.target)
        expected = Kind.REPAIR if then is not None and now.has_keys_of(then) else Kind.REPLACE
        # A repair needs no threshold of operators. It must not give seeds to a custodian with new keys.
        if plan.kind is not expected:
            raise RefusedError(
                Reason.CEREMONY,
                f"{plan.target} is {'the' if expected is Kind.REPAIR else 'not the'} custodian that the epoch was"
                " certified with",
                expected=f"a plan to {expected} it",
                actual=f"a plan to {plan.kind} it",
                next_step=f"Run `keyquorum key repair` {'without' if expected is Kind.REPAIR else 'with'} `--replace`.",
            )
        # A rival roster could win, and the seeds would stay with a machine that never was a custodian.
        if plan.kind is Kind.REPLACE and not self._is_decided(plan.target):
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"the roster with the new keys of {plan.target} is not decided yet",
                next_step="`keyquorum cluster status` says who is missing. Order the replacement again afterwards.",
            )

    def _is_decided(self, name: str) -> bool:
        """Whether the decided roster has this custodian with its present keys, if the ledger decides."""
        changes, present = self._seat.changes, self._seat.roster.custodian(name)
        if not changes.cluster_id:
            return True
        decided = changes.decided(ROSTER)
        custodians = peek_roster(decided.content).custodians if decided else ()
        return any(each.id == name and present.has_keys_of(each) for each in custodians)

    async def is_for_newcomer(self, plan: CeremonyPlan) -> bool:
        """Whether a repair is this custodian's first gift to keys that have joined the key in a rotation."""
        if plan.kind is not Kind.REPAIR or plan.target == self._seat.me:
            return False
        return await self._is_new(plan.target, plan, if_unknown=False)

    async def newcomers(self, plan: CeremonyPlan) -> list[str]:
        """The holders of a renewed key whose keys this custodian's admin may never have approved."""
        if plan.kind is not Kind.GENERATE or plan.is_first:
            return []
        return [name for name in plan.quorum.ids if await self._is_new(name, plan, if_unknown=True)]

    async def _is_new(self, name: str, plan: CeremonyPlan, *, if_unknown: bool) -> bool:
        """Whether ``name`` has changed its keys since the key's last *generate*, and has had no gift since."""
        seat, rosters = self._seat, self._rosters_with_keys_of(name)
        for gift in seat.keystore.gifts_of(plan.key_id):
            earlier = CeremonyPlan.parse(gift.plan)
            if earlier.target == name and earlier.roster_digest in rosters:
                return False
        row = seat.keystore.epoch_before(plan.key_id, plan.epoch + 1)
        while row is not None:
            made = (await seat.work(peek_certificate, row.certificate)).plan
            if made.roster_digest not in rosters:
                return True
            # Admins approve the holders of a renewed key. A canary protects nothing.
            if made.kind is Kind.GENERATE or made.policy.canary:
                return False
            # No roster before the first one can have other keys, so the earlier epochs need not be read.
            if seat.certificates.roster(made.roster_digest).version == 1:
                return False
            row = seat.keystore.epoch_before(plan.key_id, row.epoch)
        return if_unknown

    def _rosters_with_keys_of(self, name: str) -> set[str]:
        """The digests of the last rosters that all have the present keys of this custodian."""
        seat, found = self._seat, set[str]()
        now, digest = seat.roster.custodian(name), seat.roster_digest
        while seat.keystore.roster_payload(digest) is not None:
            roster = seat.certificates.roster(digest)
            # Operators could bring back keys that were replaced after a theft.
            if not any(each.id == name and now.has_keys_of(each) for each in roster.custodians):
                break
            found.add(digest)
            digest = roster.previous
        return found

    async def propose(self, row: CeremonyRow, plan: CeremonyPlan, *, fresh: bool) -> bytes:
        """Accept the plan. The target generates a key for this ceremony, and returns its signed request; co-holders
        return nothing. ``fresh``: the row is not stored yet."""
        seat = self._seat
        recipient = await seat.work(RecipientKey.generate, plan.suite) if plan.target == seat.me else None
        answer = await self._request(plan, recipient) if recipient is not None else b""
        # An erasure does not wait for this step. A key that is stored after it would open recorded gifts for good.
        seat.changes.require_not_erased(plan.key_id, plan.epoch)
        with seat.keystore.transaction():
            if recipient is not None:
                seat.keystore.save_ceremony_key(row.ceremony_id, recipient)
            if fresh:
                seat.keystore.insert_ceremony(row, seat.now())
            else:
                seat.keystore.move_ceremony(row.ceremony_id, State.PROPOSED, seat.now())
            seat.keystore.save_answer(row.ceremony_id, Step.PROPOSE, hashlib.sha256(row.plan).digest(), answer)
        return answer

    async def repeat(self, row: CeremonyRow, plan: CeremonyPlan) -> bytes:
        """The answer to a repeated *propose*: the target signs its request for the same key again, with the current
        time."""
        if plan.target != self._seat.me:
            return b""
        return await self._request(plan, self._seat.keystore.ceremony_key(row.ceremony_id))

    async def _request(self, plan: CeremonyPlan, recipient: RecipientKey) -> bytes:
        seat = self._seat
        request = RebuildRequest(plan.digest, seat.me, recipient.public, seat.now())
        return await seat.work(seat.sign, REBUILD_REQUEST_TYPE, request.to_payload())

    # -- give, restore ---------------------------------------------------------------------------------------------

    async def give(self, ceremony_id: str, request: bytes) -> tuple[bytes, bytes]:
        """Give the target its seeds: returns the signed statement (DSSE envelope) and the sealed blob that it names.

        ``request`` is the target's signed request. A co-holder seals seeds to only one key in a ceremony. Repeated
        requests for that key get the same answer. Raises ``NOT_FOUND``, ``STATE``, ``KEY_STATE``, ``STALE``,
        ``CEREMONY``, ``SIGNATURE…``, ``STORAGE``.
        """
        seat = self._seat
        row = seat.row(ceremony_id)
        plan = seat.in_force(row)
        to = await seat.work(self._open_request, plan, request)
        wanted = hashlib.sha256(to).digest()
        stored = seat.stored(row, Step.GIVE, wanted, State.GIVEN)
        if stored is not None:
            return _decode_gift(stored)
        plan = seat.plan(row, State.GIVEN)
        epoch = seat.keystore.epoch(plan.key_id, plan.epoch)
        if epoch is None or epoch.state == DESTROYED:
            raise StateError(
                Reason.KEY_STATE, f"this custodian no longer holds epoch {plan.epoch} of key {plan.key_id}"
            )
        if not shared_indices(plan.quorum, seat.me, plan.target):
            raise refused(f"{seat.me} shares no seeds with the custodian to be rebuilt", [seat.me])
        statement, sealed = await seat.work(self._gift, plan, plain(await seat.seeds(epoch)), to)
        # The epoch could have been destroyed while its seeds were sealed.
        seat.changes.require_not_erased(plan.key_id, plan.epoch)
        with seat.keystore.transaction():
            seat.keystore.move_ceremony(ceremony_id, State.GIVEN, seat.now())
            seat.keystore.save_answer(ceremony_id, Step.GIVE, wanted, _encode_gift(statement, sealed))
        return statement, sealed

    def _open_request(self, plan: CeremonyPlan, envelope: bytes) -> bytes:
        """Check the target's request, and return the key to which its seeds must be sealed."""
        payload = self._seat.open_from(envelope, REBUILD_REQUEST_TYPE, plan.target, "rebuild request")
        request = RebuildRequest.parse(payload)
        check_request(plan, request, self._seat.now())
        return request.hpke

    def _gift(self, plan: CeremonyPlan, seeds: dict[int, bytes], to: bytes) -> tuple[bytes, bytes]:
        seat = self._seat
        gift, sealed = seal_gift(plan, seat.me, seeds, to)
        return seat.sign(GIFT_TYPE, gift.to_payload()), sealed

    async def restore(self, ceremony_id: str, certificate: bytes, gifts: Sequence[tuple[bytes, SealedPart]]) -> bytes:
        """Take this custodian's seeds from the co-holders' gifts, and start to use the epoch. Returns the signed
        receipt.

        Raises ``NOT_FOUND``, ``STATE``, ``SIGNATURE…``, ``STORAGE``. Raises ``CEREMONY`` if no co-holder gave the right
        value of a seed: the error names those that gave wrong values, and only the evidence against them is stored.
        """
        seat, store = self._seat, self._seat.keystore
        row = seat.row(ceremony_id)
        done = store.answer(ceremony_id, Step.RESTORE)
        if done is not None:  # the rebuild is complete, so other gifts change nothing
            return done[1]
        plan = seat.plan(row, State.RESTORED)
        found = await seat.certificates.open(certificate, seat.work)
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
            given[part.sender] = await seat.work(self._open_gift, plan, statement, part, recipient)
        rebuilt = await seat.work(choose, found, seat.me, given)
        statements = {part.sender: (statement, part.sealed) for statement, part in gifts}
        accusations = [
            Accusation(ceremony_id, name, f"{count} seeds were not the certified ones", *statements[name])
            for name, count in sorted(rebuilt.wrong.items())
        ]
        if rebuilt.lacking:
            with store.transaction():
                for accusation in accusations:
                    store.save_accusation(accusation, seat.now())
            raise lacking_error(found, seat.me, rebuilt)
        # Former custodians could invent an epoch whose seeds they all know.
        self._require_vouched(row, found, given)
        receipt = RebuildReceipt(plan.digest, seat.me, found.digest, len(rebuilt.seeds), rebuilt.wrong)
        answer = await seat.work(seat.sign, REBUILD_RECEIPT_TYPE, receipt.to_payload())
        request = seat.digest(Step.RESTORE, [*(transcript(n, *both) for n, both in statements.items())])
        await self._enter(row, found, certificate, rebuilt.seeds, accusations, request, answer)
        return answer

    def _open_gift(
        self, plan: CeremonyPlan, statement: bytes, part: SealedPart, recipient: RecipientKey
    ) -> dict[int, bytes] | None:
        """The seeds that a co-holder gave. None if its signature is good but its blob is unusable."""
        payload = self._seat.open_from(statement, GIFT_TYPE, part.sender, "gift")
        check_gift(plan, Gift.parse(payload), part.sender, part.sealed)
        try:
            return open_gift(plan, part, recipient)
        except KeyquorumError:
            return None

    async def _enter(
        self,
        row: CeremonyRow,
        found: EpochCertificate,
        envelope: bytes,
        seeds: Mapping[int, bytes],
        accusations: Sequence[Accusation],
        request: bytes,
        answer: bytes,
    ) -> None:
        seat, store, now = self._seat, self._seat.keystore, self._seat.now()
        plan = found.plan
        followed = store.followed_at(plan.key_id, plan.epoch)
        state = ACTIVE if followed is None else RETIRED
        epoch = EpochRow(plan.key_id, plan.epoch, plan.ceremony_id, compact(envelope, MAX_CERTIFICATE), state, followed)
        held = await seat.work(hold, found, epoch, dict(sorted(seeds.items())), seat.me)
        # The epoch could have been destroyed while the gifts were opened.
        seat.changes.require_not_erased(plan.key_id, plan.epoch)
        newest = max(plan.epoch, seat.newest_number(plan.key_id))
        unfinished, namesake = [*store.ceremonies_of(plan.key_id, plan.epoch)], store.ceremony(plan.ceremony_id)
        # The coordinator could have begun another ceremony with the epoch's id, so that its seeds are in the way.
        if namesake is not None and namesake not in unfinished:
            unfinished.append(namesake)
        with store.transaction():
            # Remove seeds that an unfinished ceremony for this epoch left. Only the certified ones count.
            for other in unfinished:
                store.drop_secrets(other.ceremony_id)
                if other.kind in MAKING and other.state not in (State.ACTIVE, State.CANCELLED):
                    store.move_ceremony(other.ceremony_id, State.CANCELLED, now, f"rebuilt by {row.ceremony_id}")
            store.insert_seeds(plan.ceremony_id, plan.key_id, plan.epoch, seeds)
            store.insert_epoch(epoch, now)
            store.take_epoch(plan.key_id, plan.epoch, plan.ceremony_id)
            store.retire_epochs(plan.key_id, newest, now)
            store.drop_ceremony_key(row.ceremony_id)
            for accusation in accusations:
                store.save_accusation(accusation, now)
            store.move_ceremony(row.ceremony_id, State.RESTORED, now)
            store.save_answer(row.ceremony_id, Step.RESTORE, request, answer)
        seat.epochs.add(held, now)
        seat.epochs.retire_before(plan.key_id, newest, now)


def _require_in_plan(what: str, *, expected: object, actual: object) -> None:
    if expected != actual:
        raise RefusedError(
            Reason.CEREMONY, f"the ceremony plan is for another {what}", expected=expected, actual=actual
        )


def _encode_gift(statement: bytes, sealed: bytes) -> bytes:
    return len(statement).to_bytes(4, "big") + statement + sealed


def _decode_gift(answer: bytes) -> tuple[bytes, bytes]:
    size = 4 + int.from_bytes(answer[:4], "big")
    return answer[4:size], answer[size:]


def _destroyed(row: EpochRow) -> StateError:
    return StateError(
        Reason.KEY_STATE, f"epoch {row.epoch} of key {row.key_id} was destroyed", expected=ACTIVE, actual=DESTROYED
    )
