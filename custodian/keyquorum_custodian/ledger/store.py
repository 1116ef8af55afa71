"""A custodian's records about the ledger: the newest accepted checkpoint, the times of others' vouchers, and alarms.

They are in the keystore. Each change is one transaction, and is on the disk when the call returns. Nothing here is
secret. :mod:`keyquorum_custodian.ledger.witness` verifies the signatures of the stored checkpoint again at each start.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_custodian.keystore.store import Keystore

_ALARM: Final = "number, kind, evidence, known, shown, raised_at, cleared_at, why"
_MAX_WHY: Final = 400


@dataclass(frozen=True, slots=True)
class StoredCheckpoint:
    """An accepted checkpoint. ``note`` is the signed note."""

    size: int
    root: bytes
    note: bytes


@dataclass(frozen=True, slots=True)
class StoredAlarm:
    """Proof of a fork or rollback: two signed notes that contradict each other.

    ``known`` is the note that this custodian already had, empty if it had none. ``shown`` is the note that raised the
    alarm. ``kind`` is ``fork`` or ``rollback``. ``evidence`` is a digest of the contradiction, which identifies the
    alarm. Times are in unix seconds; an open alarm has no ``cleared_at``.
    """

    number: int
    kind: str
    evidence: bytes
    known: bytes
    shown: bytes
    raised_at: int
    cleared_at: int | None
    why: str | None


class LedgerStore:
    """The ledger's tables in one keystore; used from one thread."""

    def __init__(self, keystore: Keystore) -> None:
        self._keystore = keystore

    def newest(self, log: str) -> StoredCheckpoint | None:
        """The newest accepted checkpoint of ``log``, or None. ``log`` is a digest of the log's keys."""
        rows = self._keystore.select("SELECT size, root, note FROM ledgers WHERE log = ?", log)
        return StoredCheckpoint(*rows[0]) if rows else None  # type: ignore[arg-type]

    def accept(self, log: str, checkpoint: StoredCheckpoint, now: int) -> None:
        """Store a new newest checkpoint. Raises ``STORAGE``; then the previous one is unchanged."""
        with self._keystore.transaction():
            self._keystore.change(
                # REPLACE would first erase the old note's pages, and the release would wait for more writes.
                "INSERT INTO ledgers VALUES (?, ?, ?, ?, ?) ON CONFLICT (log) DO UPDATE SET size = excluded.size,"
                " root = excluded.root, note = excluded.note, accepted_at = excluded.accepted_at",
                log,
                checkpoint.size,
                checkpoint.root,
                checkpoint.note,
                now,
            )

    def vouchers(self, log: str) -> dict[str, int]:
        """For each other custodian or witness, the time until which it has vouched for this custodian's view of
        ``log``, in unix seconds."""
        rows = self._keystore.select("SELECT name, until FROM ledger_vouchers WHERE log = ?", log)
        return dict(rows)  # type: ignore[arg-type]

    def keep_vouchers(self, log: str, until: Mapping[str, int]) -> None:
        """Replace the stored times of :meth:`vouchers`. Raises ``STORAGE``."""
        with self._keystore.transaction():
            self._keystore.change("DELETE FROM ledger_vouchers WHERE log = ?", log)
            for name, time in until.items():
                self._keystore.change("INSERT INTO ledger_vouchers VALUES (?, ?, ?)", log, name, time)

    def alarms(self) -> tuple[StoredAlarm, ...]:
        """All alarms, oldest first. Cleared ones are included."""
        rows = self._keystore.select(f"SELECT {_ALARM} FROM ledger_alarms ORDER BY number")  # noqa: S608
        return tuple(StoredAlarm(*row) for row in rows)  # type: ignore[arg-type]

    def raise_alarm(self, kind: str, evidence: bytes, known: bytes, shown: bytes, now: int) -> bool:
        """Store an alarm. Returns False if an alarm with the same ``evidence`` already exists, open or cleared."""
        with self._keystore.transaction():
            return bool(
                self._keystore.change(
                    "INSERT OR IGNORE INTO ledger_alarms (kind, evidence, known, shown, raised_at)"
                    " VALUES (?, ?, ?, ?, ?)",
                    kind,
                    evidence,
                    known,
                    shown,
                    now,
                )
            )

    def keep_evidence(self, kind: str, evidence: bytes, known: bytes, shown: bytes, now: int, why: str) -> None:
        """Store an alarm that the operator has already judged. Raises ``STORAGE``."""
        with self._keystore.transaction():
            self._keystore.change(
                "INSERT OR IGNORE INTO ledger_alarms (kind, evidence, known, shown, raised_at, cleared_at, why)"
                " VALUES (?, ?, ?, ?, ?, ?, ?)",
                *(kind, evidence, known, shown, now, now, why[:_MAX_WHY]),
            )

    def clear_alarm(self, number: int, why: str, now: int) -> None:
        """Record that an operator cleared an alarm. Raises ``MALFORMED`` without a reason, and ``NOT_FOUND`` if no open
        alarm has this number."""
        if not 1 <= len(why.strip()) <= _MAX_WHY or not why.isprintable():
            raise MalformedError(
                Reason.MALFORMED,
                "a reason is needed to clear an alarm",
                expected=f"1…{_MAX_WHY} printable characters",
                actual=f"{len(why)} characters",
            )
        with self._keystore.transaction():
            changed = self._keystore.change(
                "UPDATE ledger_alarms SET cleared_at = ?, why = ? WHERE number = ? AND cleared_at IS NULL",
                now,
                why,
                number,
            )
        if not changed:
            raise StateError(Reason.NOT_FOUND, "there is no open ledger alarm with this number", actual=number)


class ScratchLedgerStore(LedgerStore):
    """The same records for a drill's own log. They are kept in memory only."""

    def __init__(self) -> None:
        self._newest: StoredCheckpoint | None = None
        self._raised: list[StoredAlarm] = []

    def newest(self, log: str) -> StoredCheckpoint | None:
        return self._newest

    def accept(self, log: str, checkpoint: StoredCheckpoint, now: int) -> None:
        self._newest = checkpoint

    def alarms(self) -> tuple[StoredAlarm, ...]:
        return tuple(self._raised)

    def raise_alarm(self, kind: str, evidence: bytes, known: bytes, shown: bytes, now: int) -> bool:
        if any(alarm.evidence == evidence for alarm in self._raised):
            return False
        self._raised.append(StoredAlarm(len(self._raised) + 1, kind, evidence, known, shown, now, None, None))
        return True

    def clear_alarm(self, number: int, why: str, now: int) -> None:
        raise StateError(Reason.STATE, "a drill's alarm ends with its fault", actual=number)
