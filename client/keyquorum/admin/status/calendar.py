"""Writes a calendar for calendar programs."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from keyquorum_core.times import LAST_SECOND
from keyquorum_runtime.readiness.calendar import CalendarEntry

_LINE_BYTES: Final = 74
"""RFC 5545 folds lines after 75 bytes, and a continued line begins with a space."""


def icalendar(entries: Iterable[CalendarEntry], cluster: str, now: int) -> bytes:
    """An iCalendar file (RFC 5545), with a reminder when the warnings about each end begin."""
    lines = ["BEGIN:VCALENDAR", "VERSION:2.0", "PRODID:-//keyquorum//calendar//EN"]
    for each in entries:
        summary = _text(f"keyquorum {cluster}: {each.what} expires")
        source = f" Reported by {', '.join(each.custodians)}." if each.custodians else ""
        if not each.verified:
            source += " This is unverified."
        details = _text(f"From then on, {each.then}. {each.remedy}{source}")
        # Importing a later export updates this event, instead of adding it again.
        uid = hashlib.sha256(repr((cluster, each.kind, each.what, each.at)).encode()).hexdigest()[:32]
        lines += ["BEGIN:VEVENT", f"UID:{uid}@keyquorum", f"DTSTAMP:{_stamp(now)}", f"DTSTART:{_stamp(each.at)}"]
        lines += [f"SUMMARY:{summary}", f"DESCRIPTION:{details}"]
        lines += ["BEGIN:VALARM", "ACTION:DISPLAY", f"DESCRIPTION:{summary}", f"TRIGGER:-P{each.notice // 86400}D"]
        lines += ["END:VALARM", "END:VEVENT"]
    return b"".join(map(_folded, [*lines, "END:VCALENDAR"]))


def _stamp(seconds: int) -> str:
    return f"{datetime.fromtimestamp(min(seconds, LAST_SECOND), UTC):%Y%m%dT%H%M%SZ}"


def _text(text: str) -> str:
    """A custodian chooses these texts, so a line break in them must not begin another property."""
    printable = "".join(each if each.isprintable() else " " for each in text)
    return printable.replace("\\", "\\\\").replace(";", "\\;").replace(",", "\\,")


def _folded(line: str) -> bytes:
    parts = [b""]
    for character in map(str.encode, line):
        if len(parts[-1]) + len(character) > _LINE_BYTES:
            parts.append(b"")
        parts[-1] += character
    return b"\r\n ".join(parts) + b"\r\n"
