"""An honest custodian: the real keystore in memory, the real rules for changes and epochs, and the real statements.

Each step of a disk runs only once, because the search remembers its result. Cosigning is left out: the search says how
much of the ledger a custodian has read, and how much of that is decided (``test_rosters.py`` searches those rules).
"""

from __future__ import annotations

import sqlite3
from collections import OrderedDict
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.ceremony.states import CeremonyKind, CeremonyState, CeremonyStep
from keyquorum_core.changes.epochs import erasure_of
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.changes.statement import LedgerStatement, Question
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.migration.epoch_lists import OldEpochs
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_custodian.ceremonies import ledger_effects
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.ceremonies.destroy import DestroyParticipant
from keyquorum_custodian.ceremonies.ledger_effects import LedgerEffects
from keyquorum_custodian.ceremonies.make import MakeParticipant
from keyquorum_custodian.ceremonies.rebuild import RebuildParticipant
from keyquorum_custodian.decide.ceremonies.destroying import check_destroying
from keyquorum_custodian.decide.ceremonies.making import check_making
from keyquorum_custodian.decide.ceremonies.rebuilding import check_rebuilding
from keyquorum_custodian.decide.records import ACTIVE, DESTROYED, CeremonyRecordRow
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.epochs import EpochsInUse, HeldEpoch
from keyquorum_custodian.keys.verified_epochs import EpochCertificateFacts
from keyquorum_custodian.keystore import schema
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger import changes as ledger
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.migration.old_epochs import OlderEpochs
from keyquorum_custodian.offload import at_once
from keyquorum_custodian.server.calls import description, statements
from tests.explore.epochs.cluster import KEY, NOW, SEED, Cluster, Epoch

Log = tuple[tuple[bytes, ...], ...]
"""The ledger's entries. The first is the roster of the upgrade. The lists of an import are one entry."""
_LEAVES = 8
"""Entry *n* begins at leaf 8 *n*."""
_OPEN = 128
_leaf_of = cache(ledger_entry_of)


@dataclass(frozen=True, eq=False)
class Disk:
    """A custodian that has read ``log``, of which ``decided`` entries are decided. Without any, it is not upgraded."""

    serial: int
    data: bytes
    log: Log
    decided: int
    epochs: dict[Epoch, str]
    """The state of each epoch in its keystore."""
    signed: frozenset[Epoch]
    """The certificates that it has signed, and whose epochs it does not have."""
    withholds: bool
    """It was restored, and a corrupt custodian has testified that its older epochs are destroyed."""

    def __lt__(self, other: Disk) -> bool:
        return self.serial < other.serial

    def __repr__(self) -> str:
        held = ", ".join(f"{each} {state}" for each, state in self.epochs.items()) or "no epoch"
        return f"[{held}{' (withheld)' if self.withholds else ''}; read {len(self.log)}, decided {self.decided}]"

    def serves(self, epoch: Epoch) -> bool:
        return self.epochs.get(epoch) == ACTIVE and not (self.withholds and epoch.older)

    def has_seeds(self, epoch: Epoch) -> bool:
        return self.epochs.get(epoch, DESTROYED) != DESTROYED


class _OlderRelease(CeremonyContext):
    """Writes the keystores that a migration finds. The ceremonies of releases 0.1 to 0.3 did not wait for a ledger."""

    def require_committed(self, certificate) -> None:
        pass

    def is_replaced(self, _) -> bool:
        return True

    is_imported = has_committed_keys = is_replaced


class Custodians:
    """The steps of honest custodians. Each returns the next disk, or None if the custodian refuses."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._me = cluster, cluster.honest[-1]
        self._disks: dict[object, Disk] = {}
        self._open: OrderedDict[Disk, SimpleNamespace] = OrderedDict()
        self._seeds = dict.fromkeys(cluster.quorum.indices_of(self._me), SEED)
        rosters = {each.digest: each for each in (cluster.before, cluster.after)}
        self._certificates = Certificates(None)
        self._certificates.roster = rosters.get
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
            database.execute("PRAGMA page_size = 512")
            schema.migrate(database, "")
            database.execute("INSERT INTO ledger_reading VALUES ('log', 0, x'', 0, 0, 0)")
            self.empty = self._disks[(), 0, (), frozenset(), False] = Disk(
                0, database.serialize(), (), 0, {}, frozenset(), False
            )
        for name in (
            "read",
            "sign",
            "activate",
            "erase",
            "repair",
            "withhold",
            "consent",
            "entries",
            "listed",
            "state",
        ):
            setattr(self, name, cache(getattr(self, name)))

    def close(self) -> None:
        """Close the open keystores. Later steps open them again."""
        while self._open:
            self._open.popitem()[1].keystore.close()

    # -- steps ---------------------------------------------------------------------------------------------------------

    def read(self, disk: Disk, log: Log, decided: int) -> Disk:
        def step(node) -> None:
            with node.keystore.transaction():
                for position in range(len(disk.log), len(log)):
                    for offset, content in enumerate(log[position]):
                        node.changes.apply(position * _LEAVES + offset, _leaf_of(content, NOW), content)
            node.changes.committed_size = decided * _LEAVES
            LedgerEffects(node.context, lambda *_: None, lambda: True)()

        return self._after(replace(disk, log=log, decided=decided), step, may_refuse=False)

    def sign(self, disk: Disk, epoch: Epoch) -> Disk | None:
        """Check the plan, and store what a ceremony has stored after *confirm*."""

        def step(node) -> None:
            store, plan = node.keystore, epoch.plan
            at_once(check_making(node.context, plan, ("operator",)))
            with store.transaction():
                store.insert_ceremony(_row(plan, CeremonyState.CONFIRMED), NOW)
                store.insert_seeds(plan.ceremony_id, KEY, epoch.number, self._seeds)
                store.sign_epoch(KEY, epoch.number, plan.ceremony_id)
                store.save_answer(plan.ceremony_id, CeremonyStep.CONFIRM, b"", epoch.envelope)

        return self._after(replace(disk, signed=disk.signed | {epoch}), step)

    def activate(self, disk: Disk, epoch: Epoch) -> Disk | None:
        return self._after(
            disk, lambda node: at_once(MakeParticipant(node.context).activate(epoch.plan.ceremony_id, epoch.envelope))
        )

    def repair(self, disk: Disk, epoch: Epoch) -> Disk | None:
        def step(node) -> None:
            plan, rebuilding = (
                self._plan(node, epoch, CeremonyKind.REPAIR, target=self._me),
                RebuildParticipant(node.context),
            )
            at_once(check_rebuilding(node.context, plan, epoch.envelope))
            row = _row(plan, CeremonyState.PROPOSED)
            at_once(rebuilding._enter(row, epoch.certificate, epoch.envelope, self._seeds, (), b"", b""))

        return self._after(disk, step)

    def consent(self, disk: Disk, epoch: Epoch) -> bytes | None:
        """The erasure that operators have ordered, as all custodians sign it. Empty before the upgrade."""
        node = self._reader(disk)
        plan = self._plan(node, epoch, CeremonyKind.DESTROY)
        try:
            check_destroying(node.context, plan)
        except KeyquorumError:
            return None
        return sign_bulletin(erasure_of(plan, node.changes), self._cluster.identities.values()) if disk.log else b""

    def erase(self, disk: Disk, epoch: Epoch) -> Disk:
        """Before the upgrade, when it is given all consents."""
        return self._after(
            disk, lambda node: DestroyParticipant(node.context)._erase(KEY, epoch.number, None), may_refuse=False
        )

    def withhold(self, disk: Disk) -> Disk:
        return self._after(replace(disk, withholds=True), lambda _: None)

    # -- what it says --------------------------------------------------------------------------------------------------

    def entries(self, disk: Disk) -> tuple[str, ...] | None:
        """Its list for the import, if it offers one."""
        offers = self._reader(disk).older_epochs.offers(self._me, self._cluster.identities[self._me], lambda: NOW)
        return OldEpochs.read(peek_bulletin(offers[0])).epochs if offers else None

    def listed(self, disk: Disk) -> bytes:
        """The list of epochs that a status has."""
        return description._epoch_list(self._reader(disk)).SerializeToString()

    def state(self, disk: Disk, question: Question) -> LedgerStatement:
        return statements.state(self._reader(disk), question)

    # -- from a disk to a running custodian, and back ------------------------------------------------------------------

    def _plan(self, node, epoch: Epoch, kind: CeremonyKind, target: str = ""):
        more = {"roster_digest": node.roster_digest, "certificate": epoch.digest, "ceremony_id": epoch.digest[:32]}
        return replace(epoch.plan, kind=kind, target=target, **more)

    def _after(self, disk: Disk, step: Callable[[SimpleNamespace], object], *, may_refuse: bool = True) -> Disk | None:
        node = self._start(disk)
        with closing(node.keystore) as store:
            try:
                step(node)
            except KeyquorumError:
                if may_refuse:
                    return None
                raise
            epochs = {self._epoch_of(row): row.state for row in store.epochs()}
            signed = disk.signed.difference(epochs)
            key = disk.log, disk.decided, tuple(epochs.items()), signed, disk.withholds
            if key not in self._disks:
                data, serial = store._db.serialize(), len(self._disks)
                self._disks[key] = replace(disk, serial=serial, data=data, epochs=epochs, signed=signed)
            return self._disks[key]

    def _epoch_of(self, row) -> Epoch:
        return self._cluster.by_digest[self._certificates.open_now(row.certificate).digest]

    def _reader(self, disk: Disk) -> SimpleNamespace:
        """The running custodian, for steps that change nothing."""
        if disk not in self._open:
            self._open[disk] = self._start(disk)
            if len(self._open) > _OPEN:
                self._open.popitem(last=False)[1].keystore.close()
        return self._open[disk]

    def _start(self, disk: Disk) -> SimpleNamespace:
        cluster, database = self._cluster, sqlite3.connect(":memory:", isolation_level=None)
        database.deserialize(disk.data)
        store, roster = (
            Keystore(Path(), self._me, database, AESGCM(SEED)),
            cluster.after if disk.log else cluster.before,
        )
        changes, epochs = LedgerChanges(store, "log", roster), EpochsInUse(store)
        changes.committed_size = disk.decided * _LEAVES
        for row in store.epochs():
            epoch = self._epoch_of(row)
            if row.state != DESTROYED and not (disk.withholds and epoch.older):
                epochs.add(HeldEpoch(EpochCertificateFacts.of(epoch.certificate, self._seeds), {}, row.retired_at), NOW)
        restore_state = SimpleNamespace(restored=False, mark=None, withheld={}, require_proved=_passes)
        identity, clock = cluster.identities[self._me], lambda: NOW
        context = (CeremonyContext if disk.log else _OlderRelease)(
            me=self._me,
            identity=identity,
            roster=roster,
            roster_digest=roster.digest,
            quorum=cluster.quorum,
            sources=Sources(changes, None, roster),
            changes=changes,
            keystore=store,
            epochs=epochs,
            certificates=self._certificates,
            clock=clock,
            canary=None,
            restore_state=restore_state,
            needing=lambda *_: (),
            **dict.fromkeys(("require_current", "require_roster", "require_policy"), _passes),
        )
        return SimpleNamespace(
            context=context,
            keystore=store,
            changes=changes,
            epochs=epochs,
            older_epochs=OlderEpochs(store, epochs, context.sources),
            restore_state=restore_state,
            roster_digest=roster.digest,
            clock=clock,
            config=SimpleNamespace(max_decision_age=1),
            witness=SimpleNamespace(decided_at=NOW, require_quiet=_passes),
            reader=SimpleNamespace(read=len(disk.log) * _LEAVES, require_complete=_passes),
            waiting=SimpleNamespace(ends=lambda _: {}),
        )

    def install(self, patch) -> None:
        """Stand-ins for what a statement has besides epochs, and for the log."""
        patch.setattr(description, "Certificates", lambda _: self._certificates)
        patch.setattr(statements, "subjects", lambda *_: ())
        for module in (ledger, ledger_effects):
            patch.setattr(module, "logger", lambda: SimpleNamespace(info=_passes, warning=_passes))


def _row(plan, state: CeremonyState) -> CeremonyRecordRow:
    return CeremonyRecordRow(plan.ceremony_id, plan.kind, KEY, plan.epoch, state, None, plan.to_payload(), ())


def _passes(*_, **__) -> None:
    pass
