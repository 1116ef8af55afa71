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
    DESTRUCTION_RECEIPT_TYPE,
    DestructionReceipt,
)
from keyquorum_core.ceremony.plan import CeremonyPlan, check_date
from keyquorum_core.ceremony.states import CeremonyState, CeremonyStep
from keyquorum_core.changes.epochs import Erasure
from keyquorum_core.errors import KeyquorumError, StateError
from keyquorum_core.migration.epoch_lists import ImportedEpoch, old_epoch
from keyquorum_custodian.ceremonies.context import CeremonyContext, wrong_state
from keyquorum_custodian.decide.ceremonies.destroying import was_stopped
from keyquorum_custodian.decide.records import DESTROYED, CeremonyRecordRow
from keyquorum_custodian.keys.epochs import load_epoch
from keyquorum_runtime.system.logs import logger


class DestroyParticipant:
    """One custodian's part in destroying epochs."""

    def __init__(self, context: CeremonyContext) -> None:
        self._context = context

    def propose(self, row: CeremonyRecordRow, plan: CeremonyPlan, *, fresh: bool) -> bytes:
        """Accept the plan, and return this custodian's signed consent. ``fresh``: the row is not stored yet."""
        context = self._context
        answer = context.consent(plan)
        with context.keystore.transaction():
            context.store_proposal(row, answer, fresh=fresh)
        return answer

    def erase(self, ceremony_id: str, consents: list[bytes]) -> bytes:
        """Erase the epoch's seeds after checking that all custodians consented. Returns this custodian's signed
        receipt.

        Raises ``NOT_FOUND``, ``STATE`` (cancelled), ``STALE`` (the plan is too old), ``CEREMONY`` (a consent is
        missing; the error names the custodian), ``UNAVAILABLE`` (releases are running: ask again), ``SIGNATURE…``,
        ``STORAGE``.
        """
        context, store = self._context, self._context.keystore
        row = context.row(ceremony_id)
        done = store.answer(ceremony_id, CeremonyStep.ERASE)
        if done is not None:
            return done[1]
        if row.state is not CeremonyState.ERASED:
            plan = context.plan(row, CeremonyState.ERASED)
            # A coordinator could keep the consents, and erase when owners need the epoch again.
            # Redundant: Steps checks the date before each step. It is repeated because an erasure cannot be undone.
            check_date(plan, context.now())
            # Some custodians could erase their seeds, although another one refuses.
            context.check_consents(plan, consents)
            context.epochs.remove(plan.key_id, plan.epoch)
            try:
                self._erase(plan.key_id, plan.epoch, row)
            except KeyquorumError:  # the disk did not change, so undo the change in memory
                epoch = store.epoch(plan.key_id, plan.epoch)
                withheld = (plan.key_id, plan.epoch) in context.restore_state.withheld
                if epoch is not None and epoch.state != DESTROYED and not withheld:
                    context.epochs.add(load_epoch(store, epoch, context.me, context.certificates), context.now())
                raise
        return self.finish(context.row(ceremony_id))

    def carry_out(self, erasure: Erasure) -> None:
        """Erase an epoch because the ledger has decided so, even if the ceremony was cancelled here, or is not in the
        backup that this custodian came from. Raises ``STORAGE``, and ``UNAVAILABLE`` while releases use the epoch."""
        context = self._context
        # After a continuation without an owner's notice, the consents from before that notice are valid again.
        if was_stopped(context, erasure):  # check
            logger().error("an erasure is not carried out: owners need the epoch", epoch=erasure.topic.name)
            return
        rows = context.keystore.ceremonies_of(erasure.key_id, erasure.epoch)
        own = next((each for each in rows if hashlib.sha256(each.plan).hexdigest() == erasure.plan), None)
        waiting = own if own is not None and own.state is CeremonyState.PROPOSED else None
        context.epochs.remove(erasure.key_id, erasure.epoch)
        self._erase(erasure.key_id, erasure.epoch, waiting)
        with contextlib.suppress(StateError):  # the file is being read; *erase* or the next start overwrites it
            if waiting is None:
                context.keystore.scrub()
            else:
                self.finish(context.row(waiting.ceremony_id))

    def follow_import(self) -> None:
        """Erase the epochs that every custodian had erased when the ledger imported them. Raises as :meth:`carry_out`.

        An old disk or backup would bring them back, because the ledger has no erasures from before the upgrade."""
        context = self._context
        stored = {(each.key_id, each.epoch): each.certificate_digest for each in context.epochs.all()}
        for where in context.restore_state.withheld:  # not in use, but their seeds are on the disk
            if (row := context.keystore.epoch(*where)) is not None and row.state != DESTROYED:
                stored[where] = peek_certificate(row.certificate).digest
        for (key_id, epoch), digest in stored.items():
            name = f"{key_id}/{epoch}"
            # In a fork or a lost log, replaced keys and corrupt custodians can be a quorum.
            imported = context.changes.committed(old_epoch(name))
            # A quorum has listed it as erased, so an honest custodian had the consents of all.
            if old_epoch(name).read(imported) == ImportedEpoch(digest, is_held=False):
                context.epochs.remove(key_id, epoch)
                self._erase(key_id, epoch, None)
                with contextlib.suppress(StateError):  # as in `carry_out`
                    context.keystore.scrub()

    def _erase(self, key_id: str, number: int, row: CeremonyRecordRow | None) -> None:
        store, now = self._context.keystore, self._context.now()
        epoch = store.epoch(key_id, number)
        with store.transaction():
            erased = store.drop_epochs_seeds(epoch) if epoch is not None else 0
            for other in store.ceremonies_of(key_id, number):
                erased += store.drop_secrets(other.ceremony_id)
            store.end_epoch(key_id, number, now)
            if row is not None:
                store.move_ceremony(row.ceremony_id, CeremonyState.ERASED, now, f"{erased}")

    def finish(self, row: CeremonyRecordRow) -> bytes:
        """Overwrite the deleted seeds in the database file, and return the signed receipt. The state must be
        *erased*."""
        context, store = self._context, self._context.keystore
        if row.state is not CeremonyState.ERASED:
            raise wrong_state(row, CeremonyState.DESTROYED)
        store.scrub()
        plan, now = CeremonyPlan.parse(row.plan), context.now()
        receipt = DestructionReceipt(plan.digest, context.me, int(row.cause or 0), now)
        answer = context.sign(DESTRUCTION_RECEIPT_TYPE, receipt.to_payload())
        with store.transaction():
            store.move_ceremony(row.ceremony_id, CeremonyState.DESTROYED, now)
            store.save_answer(row.ceremony_id, CeremonyStep.ERASE, hashlib.sha256(row.plan).digest(), answer)
        return answer
