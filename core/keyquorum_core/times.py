"""Times and durations as text for people.

Every message of every role uses these functions, because no one can read unix seconds. JSON members and metrics keep
their numbers. ``tests/unit/project/test_times_in_messages.py`` finds texts that contain a time as a number.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

LAST_SECOND: Final = 253_402_300_799
"""The last second of the year 9999. Python's ``datetime`` ends there."""
UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400, "y": 365 * 86400}
"""The units of a duration that a user writes, in seconds."""
_PART: Final = r"([0-9]{1,15}(?:\.[0-9]{1,9})?) ?([smhdwy]) ?"
_FORM: Final = "%Y-%m-%d %H:%M:%S"
_UNITS: Final = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))


def utc(seconds: float) -> str:
    """A text like ``2026-11-26 08:15:00``. It never raises, because an attacker can choose the time."""
    if seconds < 0:
        return "before 1970"
    if not seconds <= LAST_SECOND:
        return "after the year 9999"
    return datetime.fromtimestamp(seconds, UTC).strftime(_FORM)


def moment(seconds: float) -> str:
    """As :func:`utc`, with the time zone: ``2026-11-26 08:15:00 UTC``."""
    return f"{utc(seconds)} UTC" if 0 <= seconds <= LAST_SECOND else f"a date {utc(seconds)}"


def read_moment(text: str) -> int | None:
    """The unix seconds of a text that :func:`moment` made. None for any other text."""
    try:
        return int(datetime.strptime(text, f"{_FORM} UTC").replace(tzinfo=UTC).timestamp())
    except ValueError:
        return None


def read_span(text: str) -> float | None:
    """The seconds of a duration with units, such as ``5m`` or ``1h30m``. None for any other text."""
    if not re.fullmatch(f"(?:{_PART})+", text.strip()):
        return None
    return sum(float(count) * UNITS[unit] for count, unit in re.findall(_PART, text))


def between(first: float, last: float) -> str:
    """A period: ``from 2026-11-26 08:15:00 to 2026-11-27 08:15:00 UTC``."""
    if first <= 1:
        return f"until {moment(last)}"
    return f"from {utc(first)} to {moment(last)}"


def iso(seconds: int) -> str:
    """A text like ``2026-11-26T08:15:00+00:00``. Raises :class:`ValueError` after :data:`LAST_SECOND`."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()


def span(seconds: int) -> str:
    """A duration that is rounded down to one unit, such as ``3 d``, ``5 h``, ``12 min`` or ``40 s``."""
    seconds = max(0, seconds)
    for size, unit in _UNITS[:-1]:
        if seconds >= 2 * size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


def duration(seconds: float) -> str:
    """An exact duration, such as ``0.5 s``, ``90 s``, ``2 min 30 s`` or ``1 d 6 h``. A limit and a value that is
    slightly over it never look the same."""
    if seconds < 0:
        return f"-{duration(-seconds)}"
    if not 120 <= seconds < float("inf"):
        return f"{round(seconds, 3):g} s"
    left, parts = round(seconds), []
    for size, unit in _UNITS:
        count, left = divmod(left, size)
        if count:
            parts.append(f"{count} {unit}")
    return " ".join(parts)
