"""Faults that drills inject into this custodian. They affect canary keys only (docs/drills.md).

A canary key protects no data: its certified policy says permanently, from the first epoch on, that the key is for
drills only. A coordinator that can inject faults therefore gains nothing from it. Faults are kept in memory. They end
after a time limit, or when the process ends. Only *lost* leaves a trace, which a *repair* ceremony removes.

Other modules ask for faults in these places, and only for epochs of canary keys:

- the release service calls :meth:`CanaryFaults.of` to see whether it must delay or withhold an answer
- the release gate calls :meth:`CanaryFaults.lies` and :meth:`CanaryFaults.require_one_history`
- ceremonies call :meth:`CanaryFaults.hold` and :meth:`CanaryFaults.lies`
"""

from __future__ import annotations

import asyncio
import io
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import Final

from keyquorum_core.backup.checks import BackupCheck
from keyquorum_core.backup.file import BackupReader
from keyquorum_core.backup.records import unpack_seeds
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogKeys
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.quorum import Quorum
from keyquorum_custodian.backup.create import write_epoch
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.epochs import Epochs, HeldEpoch, hold
from keyquorum_custodian.keystore.records import ACTIVE, EpochRow
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.store import Alarm, ScratchLedgerStore
from keyquorum_custodian.ledger.witness import CheckpointUpdate, Witness

__all__ = ["MAX_SECONDS", "CanaryFaults", "Fault", "FaultKind", "spoilt"]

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
        self, kind: FaultKind, key_id: str, drill_id: str, until: float, delay_ms: int, witness: Witness | None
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
    """The faults of one custodian; used from one thread. ``clock`` returns unix seconds, ``ledger`` is the real log."""

    def __init__(
        self,
        config: CustodianConfig,
        keystore: Keystore,
        epochs: Epochs,
        certificates: Certificates,
        recipient: RecipientKey,
        quorum: Quorum,
        ledger: LogKeys | None,
        clock: Callable[[], float],
    ) -> None:
        self._config = config
        self._me = config.id
        self._keystore = keystore
        self._epochs = epochs
        self._certificates = certificates
        self._recipient = recipient
        self._quorum = quorum
        self._ledger = ledger
        self._clock = clock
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
            raise _bad("the duration of the fault is out of range", f"1…{MAX_SECONDS} seconds", seconds)
        if (what is FaultKind.SLOW) != bool(delay_ms) or not 0 <= delay_ms <= MAX_DELAY_MS:
            raise _bad("the delay does not fit the fault", f"1…{MAX_DELAY_MS} ms for slow, 0 otherwise", delay_ms)
        held = self.require_canary(key_id)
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

    def show(self, drill_id: str, key_id: str, update: CheckpointUpdate) -> Alarm | None:
        """Show this custodian a checkpoint of the drill's log, for *split-view*. Returns the first open alarm, or None.

        Raises ``STATE`` if this drill has no such fault in force. Also raises the errors of :meth:`Witness.update`,
        unless an alarm is open.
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
            witness.update(update)
        except KeyquorumError:
            if not witness.open_alarms:
                raise
        return witness.open_alarms[0] if witness.open_alarms else None

    def end(self) -> None:
        """End all faults."""
        for fault in list(self._faults.values()):
            self._end(fault)

    def _end(self, fault: Fault) -> None:
        if self._faults.get(fault.key_id) is fault:
            del self._faults[fault.key_id]
        fault.over.set()

    def require_canary(self, key_id: str) -> HeldEpoch:
        """The newest epoch of a canary key. Raises ``UNKNOWN_KEY``, or ``CANARY`` for any other key."""
        held = self._epochs.newest(key_id)
        if held is None:
            raise StateError(
                Reason.UNKNOWN_KEY,
                "unknown key",
                expected="a canary key whose seeds this custodian holds",
                actual=ascii(key_id[:64]),
            )
        if not held.policy.canary:
            raise RefusedError(
                Reason.CANARY,
                f"key {key_id} is not a canary key, so a drill cannot inject a fault for it",
                expected="a key whose certified policy says canary",
                actual="a key that protects data",
                next_step="Create a key for drills: keyquorum key create NAME --canary",
            )
        return held

    def _scratch_witness(self, kind: FaultKind, log_key: str) -> Witness | None:
        """A witness for the drill's log, kept in memory only. Its cosignatures do not count anywhere."""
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
        return Witness(
            LogTrust(log, {}, self._quorum), cosigner, ScratchLedgerStore(), self._clock, max_age=MAX_SECONDS
        )

    # -- losing seeds --------------------------------------------------------------------------------------------------

    def _row(self, held: HeldEpoch) -> EpochRow:
        row = self._keystore.epoch(held.key_id, held.epoch)
        assert row is not None  # noqa: S101 - held epochs are loaded from the keystore
        return row

    def _lose(self, held: HeldEpoch) -> int:
        """Erase the epoch's seeds and its certificate, as if the disk had lost them. Returns the number of seeds."""
        row = self._row(held)
        count = len(held.indices)
        with self._keystore.transaction():
            self._keystore.drop_secrets(row.ceremony_id)
            self._keystore.forget_epoch(row.key_id, row.epoch)
        self._epochs.remove(held.key_id, held.epoch)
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
            self._keystore.drop_secrets(row.ceremony_id)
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

    def lies(self, key_id: str) -> bool:
        """Whether this custodian must send wrong contributions and commitments, made with :func:`spoilt`."""
        fault = self.of(key_id)
        return fault is not None and fault.kind is FaultKind.LYING

    def require_one_history(self, key_id: str) -> None:
        """Raises the error of :meth:`Witness.require_quiet` if this custodian has proof that the drill's log forked."""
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
        with suppress(TimeoutError):
            await asyncio.wait_for(fault.over.wait(), max(0.0, seconds))


def spoilt(secrets: Mapping[int, bytes]) -> dict[int, bytes]:
    """Wrong values for the same indices: every bit is inverted."""
    return {index: bytes(each ^ 0xFF for each in value) for index, value in secrets.items()}


def _bad(what: str, expected: str, actual: object) -> KeyquorumError:
    return MalformedError(Reason.MALFORMED, what, expected=expected, actual=ascii(str(actual)[:80]))
