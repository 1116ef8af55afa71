"""Keeps the custodians' roster reports on the board of a coordinator that replaces a lost one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.link import BoardLink
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.roster_reports import RosterReport, conflict, reports_among

_NOTE: Final = "roster reports"


def retained_reports(memory: JoiningStore) -> list[bytes]:
    """The newest report of each custodian."""
    return memory.get(_NOTE).splitlines()


def keep_report(memory: JoiningStore, rosters: Sequence[Roster], item: bytes) -> None:
    """Raises :class:`KeyquorumError` unless a custodian of one of these rosters has signed the report."""
    report = RosterReport.parse(item)
    pin = BoardLink.parse(memory.get("link").decode()).pin
    if not any(report.is_valid(pin, roster) for roster in reversed(rosters)):
        raise RefusedError(Reason.SIGNATURE, "no custodian that this coordinator knows has signed the roster report")
    reports = {kept.custodian: kept for kept in reports_among(retained_reports(memory))}
    # Anyone with the link could post a custodian's earlier report again.
    if reports.get(report.custodian, report).version <= report.version:
        reports[report.custodian] = report
        memory.note(**{_NOTE: b"\n".join(kept.encode() for kept in reports.values())})


def reported_conflict(memory: JoiningStore, own: Roster) -> str:
    """For the status: the custodians that have reported another roster with the version of ``own``. They refuse this
    coordinator's calls, so nothing else shows why."""
    reports = reports_among(retained_reports(memory))
    rivals = [report for report in reports if report.version == own.version and report.roster != own.digest]
    if not rivals:
        return ""
    theirs = ", ".join(f"{report.custodian} has {report.roster[:16]}" for report in rivals[:8])
    return conflict(own.version, f"the coordinator has {own.digest[:16]}, but {theirs}")
