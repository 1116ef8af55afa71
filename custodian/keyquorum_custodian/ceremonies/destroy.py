"""One custodian's part in *destroy* ceremonies (docs/spec/ceremony.md).

A custodian erases nothing before all custodians have consented. Then it works in this order:

1. It starts no new releases from the epoch, and checks that none are running.
2. It wipes the seeds in memory.
3. It deletes the seeds from the database tables.
4. It overwrites the deleted data in the database file and its log.
5. It signs the receipt.

If the ledger decides, the consents are signatures on one change, and the custodian erases when that is decided.

After a crash, it continues with the next request or at the next start.
"""

from __future__ import annotations

import contextlib
import hashlib

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.destroy import (
    CONSENT_TYPE,
    DESTRUCTION_RECEIPT_TYPE,
    Consent,
    DestructionReceipt,
    check_consents,
)
from keyquorum_core.ceremony.make import refused
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy, check_date, check_order, check_plan
from keyquorum_core.ceremony.states import State, Step
from keyquorum_core.changes.epochs import Erasure, Span, epoch_topic, erasure_of, key_topic
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.legacy.epoch_lists import old_epoch
from keyquorum_core.legacy.signed_notices import lost_keepers
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.ceremonies.context import CeremonySeat, wrong_state
from keyquorum_custodian.keys.epochs import load_epoch
from keyquorum_custodian.keystore.records import DESTROYED, CeremonyRow, EpochRow
from keyquorum_custodian.trust.data_notices import needing, require_unneeded
from keyquorum_runtime.system.logs import logger

__all__ = ["Destroying"]


class Destroying:
    """One custodian's part in destroying epochs."""

    def __init__(self, seat: CeremonySeat) -> None:
        self._seat = seat

    def check(self, plan: CeremonyPlan) -> None:
        """Check a new plan. Raises ``CEREMONY``, or ``STATE`` if it is too early to destroy the epoch, or if owners
        depend on it and no operator ordered this."""
        seat = self._seat
        check_plan(plan, cluster=seat.roster.cluster, roster_digest=seat.roster_digest, quorum=plan.quorum)
        row = seat.keystore.epoch(plan.key_id, plan.epoch)
        if row is None:
            self._require_past(plan)
            self._check_unneeded(plan)
            # Each honest holder checks for lost registrations, and an erasure needs its consent too.
            return  # this custodian has nothing to erase
        certificate = seat.certificates.open_now(row.certificate)
        # Operators could be shown one epoch, while another one is erased.
        if certificate.digest != plan.certificate or certificate.plan.quorum != plan.quorum:
            raise RefusedError(
                Reason.CEREMONY,
                "the ceremony plan names another certificate of this epoch",
                expected=certificate.digest,
                actual=plan.certificate,
            )
        if row.state != DESTROYED:
            before = certificate.plan
            check_order(plan, before, seat.now(), activated_at=before.created_at, retired_at=self._retired_at(row))
            # Its author could show a real key as a canary to those who sign and approve it.
            if (plan.policy, plan.suite) != (before.policy, before.suite):
                raise RefusedError(
                    Reason.CEREMONY, "the ceremony plan names another policy or suite than the epoch has"
                )
            if not before.policy.canary:
                self._check_unneeded(plan)
                self._require_notices_remain(plan, before)

    def _require_notices_remain(self, plan: CeremonyPlan, certified: CeremonyPlan) -> None:
        def earlier(digest: str) -> Roster | None:
            payload = self._seat.keystore.roster_payload(digest)
            return None if payload is None else Roster.parse(payload)

        gone = lost_keepers(self._seat.roster, certified.roster_digest, earlier)
        # One of them could be the only honest custodian that has confirmed a registration.
        if gone and plan.ordered_by is OrderedBy.POLICY:
            raise StateError(
                Reason.STATE,
                f"registrations under key {plan.key_id} epoch {plan.epoch} from before the upgrade may be lost",
                expected="the same custodians as then, or an operator's order",
                actual=f"left, or with new keys: {', '.join(gone)}",
                next_step="Ask the owners to rewrap their files. Then operators run `keyquorum key destroy`.",
            )

    def _require_past(self, plan: CeremonyPlan) -> None:
        """For an epoch that this custodian lacks, a plan without signatures needs a later epoch of the key."""
        if plan.ordered_by is not OrderedBy.POLICY:
            return
        own, decided = self._seat.keystore.newest_epoch(plan.key_id), self._seat.changes.decided(key_topic(plan.key_id))
        newest = max(0 if own is None else own.epoch, 0 if decided is None else Span.parse(decided.means).last)
        # The coordinator could collect all consents for an epoch before it is made, and erase it while it is active.
        if newest <= plan.epoch:
            raise StateError(
                Reason.STATE,
                f"this custodian knows no epoch of key {plan.key_id} after epoch {plan.epoch}",
                next_step="Repair the key at this custodian, or let the operators order the erasure.",
            )

    def _retired_at(self, row: EpochRow) -> int | None:
        """When the epoch's retention began. None if no decided epoch has taken its place."""
        seat = self._seat
        if row.retired_at is None:
            return None
        followed_at = seat.keystore.followed_at(row.key_id, row.epoch)
        # An undecided certificate retires the epoch, but owners cannot rewrap their data before the next one is active.
        if followed_at is not None:
            return max(row.retired_at, followed_at)
        # A liar could testify that an active epoch was retired long ago, and so have it erased.
        if seat.restore_state.mark is not None:
            return None
        if not seat.changes.cluster_id:
            return row.retired_at
        decided = seat.changes.decided(key_topic(row.key_id))
        # A certificate in a fork must not cause the erasure of the only epoch that can serve.
        return row.retired_at if decided is not None and Span.parse(decided.means).last > row.epoch else None

    def _check_unneeded(self, plan: CeremonyPlan) -> None:
        seat = self._seat
        if plan.ordered_by is not OrderedBy.POLICY:
            return
        newest = seat.changes.newest(epoch_topic(plan.key_id, plan.epoch))
        # The consent names this notice as the last one, so this custodian must have stored it.
        if newest is not None and newest.index >= seat.changes.keys_followed:
            raise UnavailableError(Reason.LEDGER_UNWITNESSED, "a data notice about this epoch is not decided yet")
        # A coordinator alone could destroy an epoch that owners need for their data.
        require_unneeded(seat.keystore, plan.key_id, plan.epoch, seat.now())

    def propose(self, row: CeremonyRow, plan: CeremonyPlan, *, fresh: bool) -> bytes:
        """Accept the plan, and return this custodian's signed consent. ``fresh``: the row is not stored yet."""
        seat = self._seat
        if seat.changes.cluster_id:
            # If the consent named a kept notice, the coordinator could enter that one after a later notice.
            answer = sign_bulletin(erasure_of(plan, seat.changes), [seat.identity])
        else:
            answer = seat.sign(CONSENT_TYPE, Consent(plan.digest, seat.me).to_payload())
        with seat.keystore.transaction():
            if fresh:
                seat.keystore.insert_ceremony(row, seat.now())
            else:
                seat.keystore.move_ceremony(row.ceremony_id, State.PROPOSED, seat.now())
            seat.keystore.save_answer(row.ceremony_id, Step.PROPOSE, hashlib.sha256(row.plan).digest(), answer)
        return answer

    def erase(self, ceremony_id: str, consents: list[bytes]) -> bytes:
        """Erase the epoch's seeds after checking that all custodians consented. Returns this custodian's signed
        receipt.

        Raises ``NOT_FOUND``, ``STATE`` (cancelled), ``STALE`` (the plan is too old), ``CEREMONY`` (a consent is
        missing; the error names the custodian), ``UNAVAILABLE`` (releases are running: ask again), ``SIGNATURE…``,
        ``STORAGE``.
        """
        seat, store = self._seat, self._seat.keystore
        row = seat.row(ceremony_id)
        done = store.answer(ceremony_id, Step.ERASE)
        if done is not None:
            return done[1]
        if row.state is not State.ERASED:
            plan = seat.plan(row, State.ERASED)
            # A coordinator could keep the consents, and erase when owners need the epoch again.
            # Redundant: Steps checks the date before each step. It is repeated because an erasure cannot be undone.
            check_date(plan, seat.now())
            # Consents alone do not show that no notice came after them.
            if seat.changes.cluster_id:
                raise UnavailableError(Reason.LEDGER_UNWITNESSED, "the ledger has not decided on this erasure")
            # Some custodians could erase their seeds, although another one refuses.
            self._check_consents(plan, consents)
            seat.epochs.remove(plan.key_id, plan.epoch)
            try:
                self._erase(plan.key_id, plan.epoch, row)
            except KeyquorumError:  # the disk did not change, so undo the change in memory
                epoch = store.epoch(plan.key_id, plan.epoch)
                withheld = (plan.key_id, plan.epoch) in seat.restore_state.withheld
                if epoch is not None and epoch.state != DESTROYED and not withheld:
                    seat.epochs.add(load_epoch(store, epoch, seat.me, seat.certificates), seat.now())
                raise
        return self.finish(seat.row(ceremony_id))

    def carry_out(self, erasure: Erasure) -> None:
        """Erase an epoch because the ledger has decided so, even if the ceremony was cancelled here, or is not in the
        backup that this custodian came from. Raises ``STORAGE``, and ``UNAVAILABLE`` while releases use the epoch."""
        seat = self._seat
        # After a continuation without an owner's notice, the consents from before that notice are valid again.
        if self._was_stopped(erasure):  # check
            logger().error("an erasure is not carried out: owners need the epoch", epoch=erasure.topic.name)
            return
        rows = seat.keystore.ceremonies_of(erasure.key_id, erasure.epoch)
        own = next((each for each in rows if hashlib.sha256(each.plan).hexdigest() == erasure.plan), None)
        waiting = own if own is not None and own.state is State.PROPOSED else None
        seat.epochs.remove(erasure.key_id, erasure.epoch)
        self._erase(erasure.key_id, erasure.epoch, waiting)
        with contextlib.suppress(StateError):  # the file is being read; *erase* or the next start overwrites it
            if waiting is None:
                seat.keystore.scrub()
            else:
                self.finish(seat.row(waiting.ceremony_id))

    def follow_import(self) -> None:
        """Erase the epochs that every custodian had erased when the ledger imported them. Raises as :meth:`carry_out`.

        An old disk or backup would bring them back, because the ledger has no erasures from before the upgrade."""
        seat = self._seat
        stored = {(each.key_id, each.epoch): each.certificate_digest for each in seat.epochs.all()}
        for where in seat.restore_state.withheld:  # not in use, but their seeds are on the disk
            if (row := seat.keystore.epoch(*where)) is not None and row.state != DESTROYED:
                stored[where] = peek_certificate(row.certificate).digest
        for (key_id, epoch), digest in stored.items():
            name = f"{key_id}/{epoch}"
            # In a fork or a lost log, replaced keys and corrupt custodians can be a quorum.
            imported = seat.changes.decided(old_epoch(name))
            # A quorum has listed it as erased, so an honest custodian had the consents of all.
            if imported is not None and imported.means == f"{name}/{digest}":
                seat.epochs.remove(key_id, epoch)
                self._erase(key_id, epoch, None)
                with contextlib.suppress(StateError):  # as in `carry_out`
                    seat.keystore.scrub()

    def _was_stopped(self, erasure: Erasure) -> bool:
        """Whether a notice in a lost log has come after the consents, and owners depend on the epoch."""
        seat = self._seat
        kept = seat.changes.kept(erasure.topic.tag, seat.changes.decided_size)
        if erasure.ordered_by is not OrderedBy.POLICY or not kept:
            return False
        return bool(needing(seat.keystore, erasure.key_id, erasure.epoch, seat.now()))

    def _check_consents(self, plan: CeremonyPlan, envelopes: list[bytes]) -> None:
        stated: dict[str, Consent] = {}
        for envelope in envelopes:
            consent = self._seat.open_said(envelope, CONSENT_TYPE, Consent.parse, "consent")
            if consent.custodian in stated:
                raise refused(f"there are two consents of {consent.custodian}", [consent.custodian])
            stated[consent.custodian] = consent
        check_consents(plan, [custodian.id for custodian in self._seat.roster.custodians], stated)

    def _erase(self, key_id: str, number: int, row: CeremonyRow | None) -> None:
        store, now = self._seat.keystore, self._seat.now()
        epoch = store.epoch(key_id, number)
        with store.transaction():
            erased = store.drop_epochs_seeds(epoch) if epoch is not None else 0
            for other in store.ceremonies_of(key_id, number):
                erased += store.drop_secrets(other.ceremony_id)
            store.end_epoch(key_id, number, now)
            if row is not None:
                store.move_ceremony(row.ceremony_id, State.ERASED, now, f"{erased}")

    def finish(self, row: CeremonyRow) -> bytes:
        """Overwrite the deleted seeds in the database file, and return the signed receipt. The state must be
        *erased*."""
        seat, store = self._seat, self._seat.keystore
        if row.state is not State.ERASED:
            raise wrong_state(row, State.DESTROYED)
        store.scrub()
        plan, now = CeremonyPlan.parse(row.plan), seat.now()
        receipt = DestructionReceipt(plan.digest, seat.me, int(row.cause or 0), now)
        answer = seat.sign(DESTRUCTION_RECEIPT_TYPE, receipt.to_payload())
        with store.transaction():
            store.move_ceremony(row.ceremony_id, State.DESTROYED, now)
            store.save_answer(row.ceremony_id, Step.ERASE, hashlib.sha256(row.plan).digest(), answer)
        return answer
