"""Converts the values that programs pass to the client: times, durations, jobs, commands and lists of words.

Each function raises :class:`MalformedError`, with the argument's ``name`` and the valid forms.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import shlex
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final, Protocol

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.times import LAST_SECOND, read_span


class _HasId(Protocol):
    @property
    def id(self) -> str: ...


JobId = str | _HasId
"""A job's id, or the job itself."""
Duration = float | timedelta | str
"""Seconds, a ``timedelta``, or a text such as ``"90s"``, ``"1h30m"`` or ``"2d"``."""
Time = float | datetime | timedelta | str
"""Unix seconds, a ``datetime`` or ISO 8601 text with a time zone, or a ``timedelta`` or text such as ``"12h"`` from
now."""

_NUMBER: Final = r"[0-9]{1,15}(?:\.[0-9]{1,9})?"
_TIMES: Final = 'unix seconds, a datetime or ISO 8601 text with a time zone, a timedelta, or a duration such as "12h"'


def wrong(name: str, expected: str, value: object, next_step: str = "") -> MalformedError:
    """The error for an invalid argument."""
    shown = repr(value)[:80]
    return MalformedError(Reason.MALFORMED, f"{name} is invalid", expected=expected, actual=shown, next_step=next_step)


def _number(value: object) -> float | None:
    if isinstance(value, str):
        return float(value) if re.fullmatch(_NUMBER, value.strip()) else None
    return value if isinstance(value, int | float) and not isinstance(value, bool) else None


def _span(value: object) -> float | None:
    if isinstance(value, str):
        return read_span(value)
    return value.total_seconds() if isinstance(value, timedelta) else None


def seconds(value: Duration | None, name: str) -> float:
    """A duration in seconds. ``None`` is infinite. A negative duration is over, so it is 0."""
    if value is None:
        return math.inf
    found = _span(value) if (number := _number(value)) is None else number
    if found is None or math.isnan(found):
        raise wrong(name, 'seconds, a timedelta, or a string such as "90s", "1h30m" or "2d"', value)
    return max(found, 0.0)


def unix_time(value: Time, name: str, now: float) -> int:
    """A time in unix seconds. Durations count from ``now``. A date without a time zone is refused."""
    found = _number(value) if (span := _span(value)) is None else now + span
    if found is None and isinstance(value, str):
        with contextlib.suppress(ValueError):
            value = datetime.fromisoformat(value.strip())
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            advice = "Add Z or an offset such as +02:00 to a string. Call astimezone() on a datetime in local time."
            raise wrong(name, "a time with a time zone", value.isoformat(), advice)
        found = value.timestamp()
    if found is None or not 0 <= found <= LAST_SECOND:
        raise wrong(name, _TIMES, value)
    return int(found)


def job_id_of(job: JobId) -> str:
    """The id of a job."""
    found = getattr(job, "id", job)
    if not isinstance(found, str):
        raise wrong("the job", "a job's id, or the job that submit returned", job)
    return found


def _texts(values: object, name: str) -> tuple[str, ...]:
    if isinstance(values, Iterable):
        found = tuple(os.fspath(each) if isinstance(each, os.PathLike) else each for each in values)
        if all(isinstance(each, str) for each in found):
            return found
    raise wrong(name, "a string, or a list of strings", values)


def words(value: str | Iterable[str] | None, name: str) -> tuple[str, ...] | None:
    """A list of words without repetitions. A single text is split at commas and spaces."""
    if value is None:
        return None
    return tuple(dict.fromkeys(value.replace(",", " ").split() if isinstance(value, str) else _texts(value, name)))


def command(value: str | Iterable[str] | None, name: str) -> tuple[str, ...] | None:
    """A program and its arguments. A single text is split as a POSIX shell does it, and nothing is expanded."""
    if not isinstance(value, str):
        return None if value is None else _texts(value, name)
    try:
        return tuple(shlex.split(value))
    except ValueError as error:
        raise wrong(name, "a command that a shell can split", value, f"{error}.") from None
