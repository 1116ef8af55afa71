"""Stores the leaves of a verified log in a temporary SQLite database, from which a report is computed.

So memory does not grow with the log. The strict parser of its type reads each leaf. Leaves that no parser accepts are
only counted and listed: custodians release no keys for such leaves.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum.cluster.ledger.proving import LoggedEntry
from keyquorum_core.entries.types import (
    AlarmEntry,
    Ceremony,
    ChangeEntry,
    DrillEntry,
    JobDenied,
    JobSubmitted,
    LedgerEntry,
    ResultEntry,
    RevocationEntry,
    RosterInUseEntry,
    SuccessorLedgerEntry,
    TelemetryEntry,
    parse_ledger_entry,
)
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.protocol import LEAF_TYPE, ReleaseEntry

DRILLED: Final = "drill:"
"""The prefix of the type of a leaf about a canary key."""
REFUSED: Final = f"refused:{LEAF_TYPE}"
"""The type of an announced release that so many custodians refused that the others are not a quorum."""
UNREADABLE: Final = "unreadable"
"""The type of a leaf that no parser accepts."""
LISTED: Final = (
    AlarmEntry.TYPE,
    UNREADABLE,
    JobDenied.TYPE,
    REFUSED,
    LEAF_TYPE,
    Ceremony.TYPE,
    DrillEntry.TYPE,
    *(DRILLED + each for each in (JobDenied.TYPE, REFUSED, LEAF_TYPE, Ceremony.TYPE)),
    RevocationEntry.TYPE,
    ChangeEntry.TYPE,
    RosterInUseEntry.TYPE,
    SuccessorLedgerEntry.TYPE,
)
"""The types whose leaves a report lists one by one, the most urgent first. For other types it only gives numbers."""
_EVENTS: Final = AlarmEntry, Ceremony, ChangeEntry, SuccessorLedgerEntry, RevocationEntry, RosterInUseEntry

_SCHEMA: Final = """
CREATE TABLE job (job_id TEXT PRIMARY KEY, classification TEXT, export_control TEXT, regions TEXT) WITHOUT ROWID;
CREATE TABLE leaf (
    idx INTEGER PRIMARY KEY, type TEXT, time INTEGER, job_id TEXT, key_id TEXT, epoch INTEGER, word TEXT, seat TEXT,
    digest TEXT, development INTEGER, passed INTEGER, version INTEGER, data BLOB
);
CREATE TABLE outside AS SELECT * FROM leaf;
CREATE TABLE refusal (job_id TEXT, intent TEXT, seat TEXT, PRIMARY KEY (job_id, intent, seat)) WITHOUT ROWID;
CREATE INDEX by_type ON leaf (type, idx);
"""
Columns = tuple[str, int, str, str, int, str, str, str, bool, bool, int]
_INSERT: Final = "INSERT INTO leaf VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"


@dataclass(frozen=True, slots=True)
class EntryRow:
    """One leaf in the database. The meaning of some columns depends on the leaf's type, see :func:`_columns`.

    ``word`` is the main word of the leaf: the recipient of a release, the reason of a refusal, the kind of a ceremony
    or drill, the alarm, or the target of a revocation. ``digest`` is that of the evidence, policy, certificate, report
    or document.
    """

    index: int
    type: str
    time: int
    job_id: str
    key_id: str
    epoch: int
    word: str
    seat: str
    digest: str
    development: bool
    passed: bool
    version: int
    data: bytes


class AuditFacts:
    """The leaves of a period, and the jobs of the whole log.

    The period is ``begin`` ≤ time < ``end``, in unix seconds. ``before`` and ``after`` count the leaves outside it.
    Unreadable leaves have no time and always belong to the period. So do changes, alarms and other events
    between two of its leaves, because the coordinator can give them any time.
    """

    def __init__(self, folder: Path, begin: int, end: int) -> None:
        """``folder`` gets the database. It must be private, and the caller deletes it afterwards."""
        self._begin, self._end = begin, end
        self.before = self.after = 0
        self.canaries: tuple[str, ...] = ()
        self._db = sqlite3.connect(folder / "facts.sqlite", isolation_level=None)
        self._db.executescript(f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {_SCHEMA}")

    def close(self) -> None:
        self._db.close()

    def add(self, first: int, leaves: tuple[bytes, ...]) -> None:
        """Add consecutive leaves. ``first`` is the index of the first one."""
        rows, outside, jobs, refusals = [], [], [], []
        for index, data in enumerate(leaves, first):
            leaf = _read(data)
            if isinstance(leaf, JobSubmitted):
                jobs.append((leaf.job_id, leaf.classification, leaf.export_control, ", ".join(leaf.regions)))
            elif isinstance(leaf, JobDenied):
                refusals.append((leaf.job_id, leaf.intent_sha256, leaf.seat.removeprefix("custodian/")))
            if leaf is None:
                rows.append((index, UNREADABLE, 0, "", "", 0, "", "", "", 0, 0, 0, data))
                continue
            columns = _columns(leaf)
            if isinstance(leaf, _EVENTS) and not self._begin <= columns[1] < self._end:
                outside.append((index, *columns, data))
            if columns[1] < self._begin:
                self.before += 1
            elif columns[1] >= self._end:
                self.after += 1
            else:
                rows.append((index, *columns, data))
        self._db.execute("BEGIN")
        # Only the first leaf about a job counts, so that later ones can't change the description of earlier releases.
        self._db.executemany("INSERT OR IGNORE INTO job VALUES (?, ?, ?, ?)", jobs)
        self._db.executemany(_INSERT, rows)
        self._db.executemany(_INSERT.replace("leaf", "outside"), outside)
        self._db.executemany("INSERT OR IGNORE INTO refusal VALUES (?, ?, ?)", refusals)
        self._db.execute("COMMIT")

    def separate(self, quorum: Quorum, canaries: Collection[str]) -> None:
        """Give refused requests and the leaves of drills types of their own. Call it once, after the last leaf.

        Drills are recognised by their key, because custodians check that member of a release's leaf. The coordinator
        could write any owner or classification."""

        def blocks(seats: str | None) -> bool:
            return seats is not None and not quorum.is_qualified(set(quorum.ids) - set(seats.split(",")))

        self._take_enclosed()
        self._db.create_function("blocks", 1, blocks, deterministic=True)
        self._db.create_function("leaf_hash", 1, lambda data: leaf_hash(data).hex(), deterministic=True)
        self._db.execute(
            "UPDATE leaf SET type = ? WHERE type = ? AND job_id IN (SELECT job_id FROM refusal) AND blocks(("
            "SELECT group_concat(seat) FROM refusal WHERE job_id = leaf.job_id AND intent = leaf_hash(leaf.data)))",
            (REFUSED, LEAF_TYPE),
        )
        self.canaries = tuple(sorted(set(canaries) - {""}))
        self._db.executemany(
            "UPDATE leaf SET type = ? || type WHERE key_id = ?", [(DRILLED, key) for key in self.canaries]
        )

    def _take_enclosed(self) -> None:
        first, last = self.query("SELECT min(idx), max(idx) FROM leaf WHERE type <> ?", UNREADABLE)[0]
        self._db.execute("DELETE FROM outside WHERE idx <= ? OR idx >= ?", (first, last))
        early, late = self.query("SELECT sum(time < ?), sum(time >= ?) FROM outside", self._begin, self._end)[0]
        self.before, self.after = self.before - int(early), self.after - int(late)
        # The charts and tables need a time in the period.
        self._db.execute(
            "UPDATE outside SET time = "
            "(SELECT time FROM leaf WHERE idx < outside.idx AND type <> ? ORDER BY idx DESC LIMIT 1)",
            (UNREADABLE,),
        )
        self._db.execute("INSERT INTO leaf SELECT * FROM outside")

    def count(self, kind: str) -> int:
        return int(self.query("SELECT count(*) FROM leaf WHERE type = ?", kind)[0][0])

    def query(self, sql: str, *values: str | int) -> list[tuple[str | int, ...]]:
        """All rows of a small result. NULL, such as the minimum of no rows, becomes 0."""
        return [tuple(0 if each is None else each for each in row) for row in self._db.execute(sql, values)]

    def rows(self, kind: str, most: int) -> list[EntryRow]:
        """The latest leaves of a type, the newest first, at most ``most``."""
        found = self._db.execute("SELECT * FROM leaf WHERE type = ? ORDER BY idx DESC LIMIT ?", (kind, most))
        return [_row(each) for each in found]

    def leaves(self, kinds: Sequence[str]) -> Iterator[LoggedEntry]:
        """All leaves of these types, in the log's order."""
        marks = ", ".join("?" * len(kinds))
        for index, data in self._db.execute(
            f"SELECT idx, data FROM leaf WHERE type IN ({marks}) ORDER BY idx",  # noqa: S608 - question marks only
            tuple(kinds),
        ):
            yield LoggedEntry(index, data)


def _read(data: bytes) -> LedgerEntry | ReleaseEntry | None:
    try:
        return parse_ledger_entry(data)
    except KeyquorumError:
        return None


def _row(found: tuple[object, ...]) -> EntryRow:
    values = list(found)
    values[9], values[10] = bool(values[9]), bool(values[10])
    return EntryRow(*values)  # type: ignore[arg-type]


def _columns(leaf: LedgerEntry | ReleaseEntry) -> Columns:
    """The leaf's type, time, job, key, epoch, word, seat, digest, development, passed, version."""
    match leaf:
        case ReleaseEntry():
            return (
                LEAF_TYPE, leaf.time, leaf.job_id, leaf.key_id, leaf.epoch, leaf.recipient, "", leaf.evidence_sha256,
                leaf.development, False, 0,
            )  # fmt: skip
        case JobSubmitted():
            return (
                leaf.TYPE, leaf.time, leaf.job_id, leaf.key_id, leaf.epoch, "", "coordinator", leaf.policy_sha256,
                False, True, leaf.policy_version,
            )  # fmt: skip
        case JobDenied():
            return (
                leaf.TYPE, leaf.time, leaf.job_id, leaf.key_id, leaf.epoch, leaf.reason, leaf.seat, leaf.policy_sha256,
                False, False, leaf.policy_version,
            )  # fmt: skip
        case TelemetryEntry():
            return (
                leaf.TYPE, leaf.time, leaf.job_id, "", 0, "", "", leaf.evidence_sha256, leaf.development, True,
                leaf.records,
            )  # fmt: skip
        case ResultEntry():
            return (
                leaf.TYPE, leaf.time, leaf.job_id, "", 0, leaf.outcome, "", leaf.evidence_sha256, leaf.development,
                leaf.outcome == "completed", 0,
            )  # fmt: skip
        case Ceremony():
            return (
                leaf.TYPE, leaf.time, "", leaf.key_id, leaf.epoch, leaf.kind, leaf.reason, leaf.certificate_sha256,
                False, leaf.reason == "", 0,
            )  # fmt: skip
        case RosterInUseEntry():
            return (
                leaf.TYPE, leaf.time, "", "", 0, f"{leaf.custodians} custodians", "", leaf.roster_sha256, False, True,
                leaf.roster_version,
            )  # fmt: skip
        case SuccessorLedgerEntry():
            return (leaf.TYPE, leaf.time, "", "", 0, "", "", leaf.root_sha256, False, True, leaf.size)
        case RevocationEntry():
            return (
                leaf.TYPE, leaf.time, "", "", 0, leaf.target, "", leaf.subject_sha256, False, True,
                leaf.document_version,
            )  # fmt: skip
        case ChangeEntry():
            return (leaf.TYPE, leaf.time, "", "", 0, leaf.kind, "", leaf.topic_sha256, False, True, 0)
        case DrillEntry():
            return (
                leaf.TYPE, leaf.time, "", "", 0, leaf.drill, "", leaf.report_sha256, False, leaf.passed,
                leaf.duration_ms,
            )  # fmt: skip
        case AlarmEntry():
            return (leaf.TYPE, leaf.time, "", "", 0, leaf.alarm, leaf.seat, leaf.evidence_sha256, False, False, 0)
        case _:  # leaves of a new type, which this report does not know yet, are only counted
            return (leaf.TYPE, getattr(leaf, "time", 0), "", "", 0, "", "", "", False, False, 0)
