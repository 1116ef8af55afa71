"""Applies the ledger's changes about keys to this custodian's epochs (docs/spec/ceremony.md, "The ledger").

As soon as it is read, a certificate or the import retires the earlier epochs, and a notice keeps an epoch. Everything
else waits until it is decided: the new epoch, other notices, an erasure. The coordinator need not call again.
"""

from __future__ import annotations

from collections.abc import Callable

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.changes import waiting
from keyquorum_core.changes.epochs import EPOCH, ERASURE, KEY, Erasure
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.state import InForce
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER
from keyquorum_core.migration import epoch_lists
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.ceremonies.destroy import DestroyParticipant
from keyquorum_custodian.ceremonies.make import MakeParticipant
from keyquorum_custodian.ledger.store import LedgerStore
from keyquorum_custodian.ledger.vouchers import DECIDED
from keyquorum_custodian.offload import at_once
from keyquorum_runtime.system.logs import logger


class LedgerEffects:
    """A listener for the ledger's changes; used from the keystore's thread.

    ``keep`` stores a notice. It also gets the leaf, a unix time at which the ledger did not have it yet or 0, and
    whether it is decided. Nothing is applied until ``trusts_log`` returns true.
    """

    def __init__(
        self, context: CeremonyContext, keep: Callable[[Notice, int, int, bool], None], trusts_log: Callable[[], bool]
    ) -> None:
        self._trusts_log = trusts_log
        self._context = context
        self._keep = keep
        self._restricted = 0
        """The restrictions in this many leaves were applied since the start."""
        self._entered_after: dict[int, int] = {}
        """For each leaf with a release that is not applied yet: the decision time before it was read."""

    def __call__(self) -> None:
        """Apply what is new. Each part can be repeated after a crash. Raises ``STORAGE``, and ``UNAVAILABLE`` while a
        release uses an epoch that must be erased."""
        # A log could go back to a roster whose keys are stolen, and retire or erase every epoch with them.
        if not self._trusts_log():
            return
        changes = self._context.changes
        followed = changes.keys_followed
        for kind, change in changes.valid(
            (KEY, EPOCH, epoch_lists.KIND, waiting.KIND), max(followed, self._restricted)
        ):
            if kind == KEY:
                plan = peek_certificate(change.content).plan
                self._retire(plan.key_id, plan.epoch)
            elif kind == epoch_lists.KIND:
                for key_id in {held.key_id for held in self._context.epochs.all()}:
                    self._retire(key_id, self._context.imported(key_id))
            elif kind == waiting.KIND:
                self._note_time(change)
            else:
                self._register(change)
            self._restricted = change.index + 1
        if followed >= changes.committed_size:
            return
        has_released = False
        for kind, change in changes.valid((KEY, EPOCH, epoch_lists.KIND, waiting.KIND), followed):
            # A fork must have no lasting effect.
            if change.index >= changes.committed_size:
                break
            if kind == waiting.KIND:
                self._end_waiting(change)
            elif kind == KEY:
                self._activate(change.content)
            elif kind == epoch_lists.KIND:
                DestroyParticipant(self._context).follow_import()
            else:
                self._release(change)
            has_released |= kind != KEY
        if has_released:
            self._keep_pending()
        changes.follow_keys(changes.committed_size)
        self._entered_after = {
            leaf: time for leaf, time in self._entered_after.items() if leaf >= changes.committed_size
        }

    def _retire(self, key_id: str, newest: int) -> None:
        context = self._context
        if any(held.epoch < newest and held.retired_at is None for held in context.epochs.of(key_id)):
            with context.keystore.transaction(durable=False):  # if this is lost, the change is applied again
                context.keystore.retire_epochs(key_id, newest, context.now())
            context.epochs.retire_before(key_id, newest, context.now())

    def _register(self, entered: InForce) -> None:
        change = peek_bulletin(entered.content)
        if change.kind == ERASURE:
            return
        if (value := Notice.read(change)).notice.change != REGISTER:
            self._note_time(entered)
        # Other custodians may know that it is decided, while a continuation hides that from this one.
        if value.notice.change != DEREGISTER:
            self._store(entered, value, decided=False)

    def _note_time(self, entered: InForce) -> None:
        # The clock would not do: a custodian that is new, or was away, reads an honest notice long after its entry.
        store, logs = LedgerStore(self._context.keystore), self._context.changes.logs()
        self._entered_after[entered.index] = max(store.vouchers(log.log).get(DECIDED, 0) for log, _ in logs)

    def _activate(self, certificate: bytes) -> None:
        context, plan = self._context, peek_certificate(certificate).plan
        # A restored custodian first learns from the others which epochs were destroyed.
        if context.restore_state.restored:
            return
        if context.keystore.ceremony(plan.ceremony_id) is None or context.keystore.epoch(plan.key_id, plan.epoch):
            return
        try:
            # If this is lost, the certificate is applied again. The seeds are on the disk since *confirm*.
            at_once(MakeParticipant(context).activate(plan.ceremony_id, certificate, durable=False))
        except KeyquorumError as error:
            if error.reason is Reason.STORAGE:
                raise
            logger().warning("an epoch needs a repair", key=plan.key_id, epoch=plan.epoch, why=error.message)

    def _release(self, entered: InForce) -> None:
        change = peek_bulletin(entered.content)
        if change.kind == ERASURE:
            DestroyParticipant(self._context).carry_out(Erasure.read(change))
        elif not (value := Notice.read(change)).notice.waits:
            # Registrations too: if many leaves are read at once, an earlier release has been applied after them.
            self._store(entered, value)

    def _keep_pending(self) -> None:
        """Store the undecided notices again, because an earlier release may just have taken their place."""
        changes = self._context.changes
        for _, entered in changes.valid((EPOCH,), changes.committed_size):
            if (value := _keeping(entered)) is not None:
                self._store(entered, value, decided=False)

    def _keep_lost(self, digest: str, release: Notice) -> None:
        """Store the notices again that came after this release in a lost log, and that the new log lacks."""
        changes, tag = self._context.changes, release.topic.tag
        for log, _ in changes.logs()[:-1]:
            index = log.index_of(digest)
            while index is not None and (later := log.after(tag, index)) is not None:
                index = later.index
                if changes.index_of(later.digest) is None and (value := _keeping(later)) is not None:
                    self._keep(value, index, 0, False)

    def _end_waiting(self, waited: InForce) -> None:
        """Store a notice if its waiting period ends with this change."""
        changes, digest = self._context.changes, waiting.Waited.read(peek_bulletin(waited.content)).change
        topic = waiting.topic(digest)
        tag = topic.tag
        for log, _ in changes.logs()[:-1]:
            # As in `_store`.
            if topic.read(log.at(tag, log.keys_followed)).is_over:  # check
                return
            # The new log could lack the notice or revocation that has cancelled this release.
            if (last := log.at(tag, MAX_INTEGER)) and not (topic.read(last).is_over or waiting.waiting(digest, log)):
                return
        mark = changes.at(tag, waited.index + 1)
        if topic.read(mark).is_over and (change := peek_bulletin(changes.content(digest))).kind == Notice.KIND:
            release = Notice.read(change)
            self._keep(release, waited.index, self._entered_after.get(waited.index, 0), True)
            self._keep_lost(digest, release)

    def _store(self, entered: InForce, value: Notice, *, decided: bool = True) -> None:
        for log, _ in self._context.changes.logs()[:-1]:
            # A release that the new log repeats could undo a later registration that it lacks.
            if (index := log.index_of(entered.digest)) is not None and index < log.keys_followed:  # check
                return
        self._keep(value, entered.index, self._entered_after.get(entered.index, 0), decided)
        if decided and value.notice.change != REGISTER:
            self._keep_lost(entered.digest, value)


def _keeping(entered: InForce) -> Notice | None:
    """The notice in this change, if it can keep an epoch."""
    change = peek_bulletin(entered.content)
    if change.kind != Notice.KIND:
        return None
    value = Notice.read(change)
    return None if value.notice.change == DEREGISTER else value
