"""Faults that drills inject into this custodian. They affect canary keys only (docs/guides/operator/drills.md).

Faults are kept in memory. They end after a time limit, or when the process ends. Only *lost* leaves a trace, which a
*repair* ceremony removes.
"""

from __future__ import annotations

import asyncio
import io
import math
import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from keyquorum_core.backup.checks import BackupCheck
from keyquorum_core.backup.file import BackupReader
from keyquorum_core.backup.records import unpack_seeds
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogKeys
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.times import duration
from keyquorum_custodian.backup.create import write_epoch
from keyquorum_custodian.canary import require_canary
from keyquorum_custodian.decide.records import ACTIVE, EpochRow
from keyquorum_custodian.keys.epochs import Falsify, HeldEpoch, hold
from keyquorum_custodian.ledger.store import ScratchLedgerStore, StoredAlarm
from keyquorum_custodian.ledger.witness import CheckpointHistory, CheckpointUpdate
from keyquorum_custodian.node import CustodianNode
from keyquorum_runtime.waiting import set_within

MAX_SECONDS: Final = 600
MAX_DELAY_MS: Final = 60_000
_DRILL_ID: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)
_MAX_KEYS: Final = 64


class FaultKind(StrEnum):
    """The kinds of faults that a drill can inject."""

    SILENT = "silent"
    SLOW = "slow"
    LYING = "lying"
    LOST = "lost"
    RESTORED = "restored"
    SPLIT_VIEW = "split-view"


class Fault:
    """One fault in force. ``until`` is in unix seconds, ``seeds`` is the number of seeds that the fault erased.

    ``witness`` is set for *split-view* only: it is this custodian's view of the drill's own log. The code that checks
    the real ledger checks it too.
    """

    def __init__(
        self,
        kind: FaultKind,
        key_id: str,
        drill_id: str,
        until: float,
        delay_ms: int,
        witness: CheckpointHistory | None,
    ) -> None:
        self.kind = kind
        self.key_id = key_id
        self.drill_id = drill_id
        self.until = until
        self.delay_ms = delay_ms
        self.witness = witness
        self.seeds = 0
        self.over = asyncio.Event()


class CanaryFaults:
    """The faults of one custodian. Used from one thread."""

    def __init__(self, node: CustodianNode) -> None:
        self._config = node.config
        self._me = node.config.id
        self._keystore = node.keystore
        self._epochs = node.epochs
        self._certificates = node.certificates
        self._recipient = node.recipient
        self._quorum = node.roster.quorum_of()
        self._ledger = node.roster.log_key
        self._clock = node.clock
        self._faults: dict[str, Fault] = {}

    @property
    def any(self) -> bool:
        """Whether a fault may be in force."""
        return bool(self._faults)

    def of(self, key_id: str) -> Fault | None:
        """The fault in force for this key, or None."""
        fault = self._faults.get(key_id)
        if fault is not None and self._clock() >= fault.until:
            self._end(fault)
            return None
        return fault

    # -- injecting -----------------------------------------------------------------------------------------------------

    def inject(
        self, drill_id: str, key_id: str, kind: str, *, seconds: int, delay_ms: int = 0, log_key: str = ""
    ) -> Fault:
        """Start a fault for this key. It replaces the fault that is in force, if there is one.

        Raises ``MALFORMED``; ``UNKNOWN_KEY``; ``CANARY`` if the key's certified policy does not say that it is for
        drills; ``LEDGER_ORIGIN`` for a *split-view* of the cluster's own log; ``KEY_STATE`` if *lost* or *restored*
        finds no active epoch; ``STORAGE``.
        """
        if kind not in list(FaultKind):
            raise _bad("unknown kind of fault", ", ".join(FaultKind), kind)
        what = FaultKind(kind)
        if not _DRILL_ID.fullmatch(drill_id):
            raise _bad("a drill id must be 16 bytes in hex", "32 lowercase hex digits", drill_id)
        if not 1 <= seconds <= MAX_SECONDS:
            raise _bad(
                "the duration of the fault is out of range", f"1 s to {duration(MAX_SECONDS)}", duration(seconds)
            )
        if (what is FaultKind.SLOW) != bool(delay_ms) or not 0 <= delay_ms <= MAX_DELAY_MS:
            raise _bad("the delay does not fit the fault", f"1…{MAX_DELAY_MS} ms for slow, 0 otherwise", delay_ms)
        held = require_canary(self._epochs, key_id)
        fault = Fault(what, key_id, drill_id, self._clock() + seconds, delay_ms, self._scratch_witness(what, log_key))
        if what in (FaultKind.LOST, FaultKind.RESTORED) and held.state != ACTIVE:  # erased by an earlier fault
            raise StateError(
                Reason.KEY_STATE,
                "this fault needs an active epoch, and the newest epoch at this custodian is not active",
                expected=ACTIVE,
                actual=f"epoch {held.epoch}, {held.state}",
            )
        if what is FaultKind.LOST:
            fault.seeds = self._lose(held)
        elif what is FaultKind.RESTORED:
            fault.seeds = self._lose_and_restore(held)
        before = self._faults.get(key_id)
        if before is not None:
            self._end(before)
        if what not in (FaultKind.LOST, FaultKind.RESTORED):  # these two happen at once and do not last
            self._faults[key_id] = fault
            while len(self._faults) > _MAX_KEYS:
                self._end(next(iter(self._faults.values())))
        return fault

    def lift(self, drill_id: str, key_id: str) -> Fault | None:
        """End and return the fault of this key, or return None if there is none. Raises ``STATE`` if another drill
        injected it."""
        fault = self.of(key_id)
        if fault is None:
            return None
        if fault.drill_id != drill_id:
            raise StateError(
                Reason.STATE, "another drill injected this fault", expected=fault.drill_id, actual=ascii(drill_id[:40])
            )
        self._end(fault)
        return fault

    def show(self, drill_id: str, key_id: str, update: CheckpointUpdate) -> StoredAlarm | None:
        """Show this custodian a checkpoint of the drill's log, for *split-view*. Returns the first open alarm, or None.

        Raises ``STATE`` if this drill has no such fault in force. Unless an alarm is open, also raises the
        errors of :meth:`CheckpointHistory.advance`.
        """
        fault = self.of(key_id)
        if fault is None or fault.drill_id != drill_id or fault.witness is None:
            raise StateError(
                Reason.STATE,
                "this drill has no split-view fault in force for the key",
                expected=f"{FaultKind.SPLIT_VIEW}, injected by this drill",
                actual=f"{fault.kind} of drill {fault.drill_id}" if fault is not None else "none",
            )
        witness = fault.witness
        try:
            witness.advance(update)
        except KeyquorumError:
            if not witness.open_alarms:
                raise
        return witness.open_alarms[0] if witness.open_alarms else None

    def _end(self, fault: Fault) -> None:
        if self._faults.get(fault.key_id) is fault:
            del self._faults[fault.key_id]
        fault.over.set()

    def _scratch_witness(self, kind: FaultKind, log_key: str) -> CheckpointHistory | None:
        """The history of the drill's log, kept in memory only."""
        if kind is not FaultKind.SPLIT_VIEW:
            if log_key:
                raise _bad("only a split-view fault takes a log key", "no log key", log_key)
            return None
        log = LogKeys.parse(log_key)
        real = set() if self._ledger is None else {self._ledger.ed25519.public, self._ledger.ml_dsa_44.public}
        if real & {log.ed25519.public, log.ml_dsa_44.public} or (self._ledger and log.origin == self._ledger.origin):
            raise RefusedError(
                Reason.LEDGER_ORIGIN,
                "a drill must not fork the cluster's own ledger",
                expected="a log that the drill made",
                actual=log.origin,
            )
        cosigner = Cosigner.generate(f"drill/{self._me}")
        trust = LogTrust(log, {}, self._quorum)
        return CheckpointHistory(trust, cosigner, ScratchLedgerStore(), self._clock)

    # -- losing seeds --------------------------------------------------------------------------------------------------

    def _row(self, held: HeldEpoch) -> EpochRow:
        row = self._keystore.epoch(held.key_id, held.epoch)
        assert row is not None  # noqa: S101 - held epochs are loaded from the keystore
        return row

    def _lose(self, held: HeldEpoch) -> int:
        """Erase the epoch's seeds and its certificate, as if the disk had lost them. Returns the number of seeds."""
        row = self._row(held)
        count = len(held.indices)
        self._epochs.remove(held.key_id, held.epoch)  # first, because this fails while a release uses the epoch
        with self._keystore.transaction():
            self._keystore.drop_epochs_seeds(row)
            self._keystore.forget_epoch(row.key_id, row.epoch)
        self._keystore.scrub()
        return count

    def _lose_and_restore(self, held: HeldEpoch) -> int:
        """Back the epoch up, erase its seeds, and restore them from the backup. Returns the number of seeds.

        The backup is kept in memory. It has the real format, is encrypted to this custodian's HPKE key, and goes
        through the checks of a real restore. Seeds are erased and restored in one transaction, so a crash changes
        nothing.

        Raises ``UNSUPPORTED`` if a token holds the seeds: backups cannot contain them.
        """
        row = self._row(held)
        certificate = self._certificates.open_now(row.certificate)
        self._keystore.seeds(row)  # raises before anything is erased if the seeds cannot be backed up
        backup = io.BytesIO()
        recipient = self._recipient.public
        write_epoch(backup, self._keystore, self._config, recipient, int(self._clock()), (row.key_id, row.epoch))
        with self._keystore.transaction():
            self._keystore.drop_epochs_seeds(row)
            if self._keystore.seeds(row):
                raise StateError(Reason.STATE, "the seeds were not erased", expected="none", actual="some")
            restored = self._restored(backup)
            again = hold(certificate, row, restored, self._me)
            self._keystore.insert_seeds(row.ceremony_id, row.key_id, row.epoch, restored)
        self._epochs.replace(again)
        return len(restored)

    def _restored(self, backup: io.BytesIO) -> dict[int, bytes]:
        """The seeds in the backup, after its records, certificate and signature are checked."""
        backup.seek(0)
        reader, check = BackupReader(backup), BackupCheck(self._config.cluster, self._me)
        seeds: dict[int, bytes] = {}
        for record in reader.records(self._recipient):
            check.take(record)
            if record.kind == "seeds":
                seeds |= unpack_seeds(record.data)
        check.finish(reader)
        return seeds

    # -- the hooks -----------------------------------------------------------------------------------------------------

    def falsifier(self, key_id: str) -> Falsify | None:
        fault = self.of(key_id)
        return _spoilt if fault is not None and fault.kind is FaultKind.LYING else None

    def delay(self, key_id: str) -> float | None:
        fault = self.of(key_id)
        if fault is None:
            return None
        return {FaultKind.SILENT: math.inf, FaultKind.SLOW: fault.delay_ms / 1000}.get(fault.kind)

    def require_one_history(self, key_id: str) -> None:
        """Raises the error of ``require_quiet`` if this custodian has proof that the drill's log forked."""
        fault = self.of(key_id)
        if fault is not None and fault.witness is not None:
            fault.witness.require_quiet()

    async def hold(self, key_id: str) -> None:
        """Wait before a step of a canary's ceremony: for the delay of a *slow* fault, or until a *silent* fault
        ends."""
        fault = self.of(key_id)
        if fault is None or fault.kind not in (FaultKind.SILENT, FaultKind.SLOW):
            return
        seconds = fault.until - self._clock()
        if fault.kind is FaultKind.SLOW:
            seconds = min(seconds, fault.delay_ms / 1000)
        await set_within(fault.over, max(0.0, seconds))


def faults_of(node: CustodianNode) -> CanaryFaults:
    """The node's faults. The first call connects them to its gate and its ceremonies."""
    faults = node.canary.faults
    if not isinstance(faults, CanaryFaults):
        faults = node.canary.faults = CanaryFaults(node)
    return faults


def _spoilt(secrets: Mapping[int, bytes]) -> dict[int, bytes]:
    """Wrong values for the same indices: every bit is inverted."""
    return {index: bytes(each ^ 0xFF for each in value) for index, value in secrets.items()}


def _bad(what: str, expected: str, actual: object) -> KeyquorumError:
    return MalformedError(Reason.MALFORMED, what, expected=expected, actual=ascii(str(actual)[:80]))
