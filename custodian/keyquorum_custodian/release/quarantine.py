"""Quarantine: hardware and worker keys that get no more keys because a repeated attestation failed.

An entry names hardware identities and the digests of recipient keys. It is made when a worker with a lease sends
evidence that its machine has changed (see ``leases.py``). Entries and their evidence are on the disk when
:meth:`Quarantine.put` returns. An entry ends only when an operator lifts it. Entries are never deleted.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.times import moment
from keyquorum_custodian.keystore.store import Keystore

_COLUMNS: Final = "number, subjects, reason, message, job_id, evidence_sha256, raised_at, lifted_at, why"
_MAX_TEXT: Final = 400


@dataclass(frozen=True, slots=True)
class QuarantineEntry:
    """One quarantine. ``subjects`` contains ``worker:SHA-256 of the recipient key`` and hardware identities as
    ``kind:id``. Times are Unix seconds. ``lifted_at`` is None while the entry is in force. ``evidence_sha256`` is empty
    if there was no evidence."""

    number: int
    subjects: tuple[str, ...]
    reason: str
    message: str
    job_id: str
    evidence_sha256: str
    raised_at: int
    lifted_at: int | None
    why: str | None


def worker_subject(recipient_sha256: str) -> str:
    """The subject for a worker's key. ``recipient_sha256`` is the hex SHA-256 of the encoded recipient key, as in its
    leaves."""
    return f"worker:{recipient_sha256}"


class Quarantine:
    """One custodian's quarantine. Use it from one thread only. ``on_entry`` is called for each new entry, to raise an
    alarm."""

    def __init__(self, keystore: Keystore, on_entry: Callable[[QuarantineEntry], None] = lambda entry: None) -> None:
        self._keystore = keystore
        self._on_entry = on_entry
        self._in_force: dict[str, QuarantineEntry] = {}
        self._last = 0
        self._read()

    def entries(self, after: int = 0) -> tuple[QuarantineEntry, ...]:
        """All entries with a number above ``after``, including lifted ones, oldest first."""
        rows = self._keystore.select(
            f"SELECT {_COLUMNS} FROM quarantine WHERE number > ? ORDER BY number",  # noqa: S608
            after,
        )
        return tuple(QuarantineEntry(row[0], tuple(json.loads(str(row[1]))), *row[2:]) for row in rows)  # type: ignore[arg-type]

    @property
    def in_force(self) -> int:
        """The number of entries in force."""
        return len({entry.number for entry in self._in_force.values()})

    @property
    def subjects(self) -> frozenset[str]:
        """The hardware and the workers that are refused."""
        return frozenset(self._in_force)

    def put(
        self,
        *,
        reason: Reason,
        message: str,
        now: int,
        hardware: Iterable[HardwareId] = (),
        workers: Iterable[str] = (),
        job_id: str = "",
        evidence: bytes = b"",
    ) -> QuarantineEntry:
        """Refuse this hardware and these workers (digests of recipient keys) from now on, and store ``evidence``.

        Raises ``STORAGE`` if the entry could not be written. It is then still in force, but only until a restart.
        """
        subjects = tuple(dict.fromkeys([*map(worker_subject, workers), *map(str, hardware)]))
        digest = hashlib.sha256(evidence).hexdigest() if evidence else ""
        entry = QuarantineEntry(0, subjects, str(reason), message[:_MAX_TEXT], job_id, digest, now, None, None)
        self._in_force |= dict.fromkeys(subjects, entry)
        last = self._last
        with self._keystore.transaction():
            if evidence:
                self._keystore.change("INSERT OR IGNORE INTO quarantine_evidence VALUES (?, ?)", digest, evidence)
            self._keystore.change(
                "INSERT INTO quarantine (subjects, reason, message, job_id, evidence_sha256, raised_at)"
                " VALUES (?, ?, ?, ?, ?, ?)",
                json.dumps(subjects),
                entry.reason,
                entry.message,
                job_id,
                digest,
                now,
            )
        (entry,) = self.entries(last)
        self._last = entry.number
        self._in_force |= dict.fromkeys(subjects, entry)
        self._on_entry(entry)
        return entry

    def evidence(self, number: int) -> bytes:
        """The evidence document of an entry. Raises ``NOT_FOUND``."""
        rows = self._keystore.select(
            "SELECT document FROM quarantine_evidence JOIN quarantine ON sha256 = evidence_sha256 WHERE number = ?",
            number,
        )
        if not rows:
            raise StateError(
                Reason.NOT_FOUND, "there is no quarantine entry with this number and evidence", actual=number
            )
        document = rows[0][0]
        assert isinstance(document, bytes)  # noqa: S101 - the column's type, in a STRICT table
        return document

    def lift(self, number: int, why: str, now: int) -> None:
        """End a quarantine. Raises ``MALFORMED`` if the reason ``why`` is missing, and ``NOT_FOUND`` if no entry with
        this number is in force."""
        if not 1 <= len(why.strip()) <= _MAX_TEXT or not why.isprintable():
            raise MalformedError(
                Reason.MALFORMED,
                "a reason is required to lift a quarantine",
                expected=f"1…{_MAX_TEXT} printable characters",
                actual=f"{len(why)} characters",
            )
        with self._keystore.transaction():
            changed = self._keystore.change(
                "UPDATE quarantine SET lifted_at = ?, why = ? WHERE number = ? AND lifted_at IS NULL", now, why, number
            )
        if not changed:
            raise StateError(Reason.NOT_FOUND, "no quarantine entry with this number is in force", actual=number)
        self._read()

    def require_worker(self, recipient_sha256: str) -> None:
        """Raises :class:`RefusedError` (``QUARANTINED``) for a worker key in quarantine."""
        self._require([worker_subject(recipient_sha256)])

    def require_hardware(self, hardware: Iterable[HardwareId]) -> None:
        """Raises :class:`RefusedError` (``QUARANTINED``) if any of this hardware is in quarantine."""
        self._require(map(str, hardware))

    def _require(self, subjects: Iterable[str]) -> None:
        for subject in subjects:
            entry = self._in_force.get(subject)
            if entry is not None:
                raise RefusedError(
                    Reason.QUARANTINED,
                    "this custodian has put the worker in quarantine",
                    expected="a worker that is not in quarantine",
                    actual=f"{subject[:80]}: {entry.reason}, at {moment(entry.raised_at)}",
                    next_step="This custodian's admin can read the evidence with `keyquorum-custodian quarantine"
                    " list`, and end the quarantine with `quarantine lift`.",
                )

    def _read(self) -> None:
        entries = self.entries()
        self._in_force = {subject: entry for entry in entries if entry.lifted_at is None for subject in entry.subjects}
        self._last = entries[-1].number if entries else 0
