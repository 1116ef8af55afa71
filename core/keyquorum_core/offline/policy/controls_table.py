"""Prints the controls matrix in Markdown, for the people who are responsible for it."""

from __future__ import annotations

from decimal import Decimal
from typing import Final

from keyquorum_core.offline.policy.controls import CEREMONIES, ClassificationControls, Controls
from keyquorum_core.times import duration

_COLUMNS: Final = (
    "classification", "regions", "providers", "evidence", "minimum TCB", "development hardware", "smallest quorum",
    "logging", "longest job lifetime", "other controls",
)  # fmt: skip


def table(controls: Controls) -> str:
    """Write the matrix as a Markdown table, with the descriptions and ceremonies after it."""
    lines = [f"## {_cell(controls.title)}", "", _line(_COLUMNS), _line(["---"] * len(_COLUMNS))]
    lines += [_line(_cells(row)) for row in controls.rows]
    lines += ["", *(f"- **{row.classification}**: {_cell(row.description)}" for row in controls.rows)]
    orders = "; ".join(
        f"{action} needs {count} operator{'s' if count > 1 else ''}"
        + (" or the key's own schedule" if action in controls.scheduled else "")
        for action, count in sorted(controls.ceremonies.items())
    )
    denied = ", ".join(action for action in CEREMONIES if action not in controls.ceremonies)
    lines += [
        "",
        f"Ceremonies: {orders or 'none are permitted'}" + (f"; denied: {denied}." if denied and orders else "."),
    ]
    lines += ["", "Any classification that is not in the table is denied."]
    return "\n".join(lines) + "\n"


def _cells(row: ClassificationControls) -> list[str]:
    further = []
    for what, values in (("owners", row.owners), ("purposes", row.purposes), ("GPUs", row.gpu_models)):
        if values:
            further.append(f"{what}: {_names(values)}")
    if row.egress:
        further.append(f"may connect to: {_names(row.egress)}")
    if row.services:
        further.append("services allowed")
    if row.approvals is not None:
        wanted = row.approvals
        reason = f", with a reason like {wanted.reason}" if wanted.reason else ""
        keys = f", also for all other uses of {_names(wanted.keys)}" if wanted.keys else ""
        further.append(f"approved by {wanted.count} of {_names(wanted.of)}{reason}{keys}")
    if row.images:
        further.append(f"images: {_names(row.images)}")
    if row.excluded_processors:
        further.append(f"a known processor other than {_names(row.excluded_processors)}")
    if row.inspection is not None:
        days = row.inspection.maximum_age_days
        recent = "" if days is None else f" in the last {_span(days * 86400)}"
        further.append(f"machine inspected by {', '.join(row.inspection.by) or 'anyone'}{recent}")
    if row.export_classes is not None:
        further.append("export classes: " + ", ".join(each or "none" for each in row.export_classes))
    prepared = row.preparation
    if prepared.required:
        further.append("data must be prepared")
    if prepared.pipelines:
        further.append(f"pipelines: {', '.join(each[:12] for each in prepared.pipelines)}")
    if prepared.columns:
        further.append(f"columns: {_names(prepared.columns)}")
    if prepared.unprepared:
        further.append(f"other files: {_names(prepared.unprepared)}")
    if prepared.maximum_epsilon_micro is not None:
        further.append(f"ε ≤ {Decimal(prepared.maximum_epsilon_micro) / 1_000_000:f}")
    if row.lists:
        further.append(f"denied if on the {' or '.join(row.lists)} list")
    quorum = [
        f"{count} {one if count == 1 else many}"
        for count, one, many in (
            (row.quorum_custodians, "custodian", "custodians"),
            (row.quorum_jurisdictions, "jurisdiction", "jurisdictions"),
        )
        if count
    ]
    return [
        row.classification,
        _names(row.regions),
        _names(row.providers),
        _names(row.evidence),
        ", ".join(f"{name} {level}" for name, level in sorted(row.minimum_tcb.items())) or "any",
        "allowed" if row.development_hardware else "denied",
        " from ".join(quorum) or "any",
        "ledger" if row.ledger else "not required",
        "any" if row.maximum_lifetime is None else _span(row.maximum_lifetime),
        "; ".join(further) or "–",
    ]


def _names(values: tuple[str, ...]) -> str:
    return ", ".join(values) or "any"


def _span(seconds: int) -> str:
    for unit, word in ((86400, "day"), (3600, "hour"), (60, "minute")):
        if seconds % unit == 0:
            count = seconds // unit
            return f"{count} {word}{'s' if count > 1 else ''}"
    return duration(seconds)


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def _line(cells: list[str] | tuple[str, ...]) -> str:
    return "| " + " | ".join(_cell(each) for each in cells) + " |"
