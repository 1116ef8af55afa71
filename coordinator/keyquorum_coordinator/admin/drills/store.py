"""The table of drills. An unfinished drill stays in it, so that another process can undo it.

All coordinators with the same database run one drill at a time. The process that runs a drill updates its heartbeat
every few seconds. After :data:`LEASE_SECONDS` without one, the process counts as dead, and the first coordinator that
notices undoes the drill. The coordinators' clocks must therefore differ by less than that.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Select, func, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.drills.rehearsal import Order
from keyquorum_coordinator.ledger.outbox import enter
from keyquorum_coordinator.storage.database import DrillPartRow, DrillRow
from keyquorum_core.drill_report import FULL, DrillOutcome, DrillReport
from keyquorum_core.entries.types import DrillEntry
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.times import duration

LEASE_SECONDS: Final = 10
RUNNING: Final = "running"


@dataclass(frozen=True, slots=True)
class DrillSummary:
    """One drill. ``started_at`` is unix seconds."""

    drill_id: str
    kind: str
    key_id: str
    started_at: int
    duration_ms: int
    state: str
    report_sha256: str


@dataclass(frozen=True, slots=True)
class KindRecord:
    """The results of one kind of drill. ``last_run`` and ``last_passed`` are unix seconds, 0 for never. The other
    values are those of the last run."""

    last_run: int = 0
    last_passed: int = 0
    passed: bool = False
    detect_ms: int | None = None
    recover_ms: int | None = None
    duration_ms: int = 0


@dataclass(frozen=True, slots=True)
class Unfinished:
    """A drill whose faults may still be active."""

    drill_id: str
    kind: str
    key_id: str
    started_at: int
    running: bool
    lift: bytes


def begin(session: Session, order: Order, runner: str, now: int) -> None:
    """Store a new drill. Raises ``EXISTS`` if any coordinator with this database is running one."""
    rival = session.scalars(select(DrillRow).where(DrillRow.state == RUNNING)).first()
    if rival is not None or session.get(DrillRow, order.drill_id) is not None:
        raise _another(f"{rival.kind}, {rival.drill_id}" if rival is not None else "an earlier drill with this id")
    session.add(
        DrillRow(
            drill_id=order.drill_id,
            kind=order.kind,
            key_id=order.key_id,
            state=RUNNING,
            runner=runner,
            heartbeat_at=now,
            scheduled=order.scheduled,
            undone=False,
            started_at=now,
            duration_ms=0,
            lift=order.lift or None,
            report_sha256="",
        )
    )
    try:
        session.flush()
    except IntegrityError:  # on PostgreSQL, two coordinators can pass the check at the same time
        raise _another("a drill that began at the same moment") from None


def _another(actual: str) -> StateError:
    return StateError(
        Reason.EXISTS,
        "another drill is running, and only one can run at a time",
        expected="no running drill",
        actual=actual,
        next_step="Wait until it ends, or stop it with `keyquorum drill cancel`",
    )


def beat(session: Session, drill_id: str, runner: str, now: int) -> bool:
    """Update the heartbeat of ``runner``'s drill. False if another coordinator has taken the drill over."""
    mine = update(DrillRow).where(DrillRow.drill_id == drill_id, DrillRow.runner == runner)
    found = session.execute(mine.values(heartbeat_at=now).returning(DrillRow.drill_id))
    return found.first() is not None


def end(session: Session, found: DrillReport, envelope: bytes, runner: str, now: int, *, undone: bool) -> None:
    """Store a drill's result and its ledger leaf in one transaction. Raises ``STATE`` if another coordinator has taken
    the drill over from ``runner``."""
    row = session.get_one(DrillRow, found.drill_id, with_for_update=True)
    if (row.runner, row.state) != (runner, RUNNING):
        raise StateError(
            Reason.STATE,
            "another coordinator has undone this drill, because this coordinator seemed to be dead",
            expected=f"a heartbeat at least every {duration(LEASE_SECONDS)}",
            next_step="Check whether this coordinator is overloaded or its clock is wrong, then run the drill again",
        )
    row.state = str(found.outcome)
    row.duration_ms = found.duration_ms
    row.report, row.report_sha256 = envelope, found.digest
    row.undone = undone
    if undone:
        row.lift = None
    for part in found.parts:
        if part.outcome is not DrillOutcome.SKIPPED:
            session.merge(
                DrillPartRow(
                    drill_id=found.drill_id,
                    kind=part.kind,
                    passed=part.outcome is DrillOutcome.PASSED,
                    ended_at=found.started_at + (part.at_ms + part.duration_ms) // 1000,
                    detect_ms=part.detect_ms,
                    recover_ms=part.recover_ms,
                    duration_ms=part.duration_ms,
                )
            )
    leaf = DrillEntry(
        drill=found.kind,
        passed=found.passed,
        report_sha256=found.digest,
        duration_ms=found.duration_ms,
        time=now,
    )
    enter(session, leaf, found.drill_id)


def mark_undone(session: Session, drill_id: str) -> None:
    row = session.get_one(DrillRow, drill_id)
    row.undone, row.lift = True, None


def left_alone(session: Session, runner: str, now: int, but: str = "") -> bool:
    """Whether :func:`take` would return a drill."""
    return session.scalars(_left(runner, now, but)).first() is not None


def take(session: Session, runner: str, now: int, but: str = "") -> list[Unfinished]:
    """Take over unfinished drills that no live process runs or undoes. ``runner`` must undo them now.

    This includes ``runner``'s own earlier drills, but not ``but``, which it is running."""
    rows = list(session.scalars(_left(runner, now, but).with_for_update(skip_locked=True)))
    for row in rows:
        row.runner, row.heartbeat_at = runner, now
    return [
        Unfinished(
            row.drill_id,
            row.kind,
            row.key_id,
            row.started_at,
            row.state == RUNNING,
            bytes(row.lift) if row.lift else b"",
        )
        for row in rows
    ]


def _left(runner: str, now: int, but: str) -> Select[DrillRow]:
    unfinished = DrillRow.undone.is_(False) | (DrillRow.state == RUNNING)
    free = (DrillRow.runner == runner) | (DrillRow.heartbeat_at <= now - LEASE_SECONDS)
    return select(DrillRow).where(unfinished, free, DrillRow.drill_id != but).order_by(DrillRow.started_at)


def drilled(session: Session) -> frozenset[str]:
    """The keys that running drills use, at any coordinator with this database."""
    return frozenset(session.scalars(select(DrillRow.key_id).where(DrillRow.state == RUNNING)))


def report(session: Session, drill_id: str) -> bytes:
    """A drill's signed report. Raises ``NOT_FOUND``, or ``STATE`` while the drill is running."""
    row = session.get(DrillRow, drill_id)
    if row is None:
        raise StateError(Reason.NOT_FOUND, "no such drill", actual=ascii(drill_id[:40]))
    if row.report is None:
        raise StateError(
            Reason.STATE, "the drill is still running", expected="a drill that has ended", actual=row.state
        )
    return bytes(row.report)


def latest(session: Session, count: int, before: str) -> list[DrillSummary]:
    query = select(DrillRow).order_by(DrillRow.started_at.desc(), DrillRow.drill_id).limit(count)
    if before:
        start = session.scalar(select(DrillRow.started_at).where(DrillRow.drill_id == before)) or 0
        same = (DrillRow.started_at == start) & (DrillRow.drill_id > before)
        query = query.where((DrillRow.started_at < start) | same)
    return [
        DrillSummary(row.drill_id, row.kind, row.key_id, row.started_at, row.duration_ms, row.state, row.report_sha256)
        for row in session.scalars(query)
    ]


def kinds(session: Session) -> Mapping[str, KindRecord]:
    """The results of each kind that has run."""
    newest = (
        select(DrillPartRow.kind, func.max(DrillPartRow.ended_at).label("at")).group_by(DrillPartRow.kind).subquery()
    )
    both = (DrillPartRow.kind == newest.c.kind) & (DrillPartRow.ended_at == newest.c.at)
    rows = {row.kind: row for row in session.scalars(select(DrillPartRow).join(newest, both))}
    passed = select(DrillPartRow.kind, func.max(DrillPartRow.ended_at).label("at")).where(DrillPartRow.passed.is_(True))
    last = {row.kind: row.at for row in session.execute(passed.group_by(DrillPartRow.kind))}
    out = {
        kind: KindRecord(row.ended_at, last.get(kind, 0), row.passed, row.detect_ms, row.recover_ms, row.duration_ms)
        for kind, row in rows.items()
    }
    whole = select(DrillRow).where(DrillRow.kind == FULL, DrillRow.state != RUNNING)
    fulls = list(session.scalars(whole.order_by(DrillRow.started_at.desc()).limit(1)))
    if fulls:
        at = [
            row.started_at + row.duration_ms // 1000
            for row in session.scalars(
                whole.where(DrillRow.state == "passed").order_by(DrillRow.started_at.desc()).limit(1)
            )
        ]
        full = fulls[0]
        out[FULL] = KindRecord(
            full.started_at + full.duration_ms // 1000,
            at[0] if at else 0,
            full.state == str(DrillOutcome.PASSED),
            duration_ms=full.duration_ms,
        )
    return out
