"""Durations and times on the command lines of all roles."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import typer

from keyquorum_core.times import LAST_SECOND, UNITS, read_span
from keyquorum_runtime.terminal.wrapping import echo

_MOST_SECONDS = 10**10
_MOST_DAYS = 100_000
"""A larger number is a Unix time."""


def _seconds(text: str) -> float:
    seconds = read_span(text)
    if seconds is None:
        with contextlib.suppress(ValueError):
            seconds = float(text)
    if seconds is None or math.isnan(seconds) or seconds < 0:
        raise typer.BadParameter(f"{text!r} is not a duration: write 90s, 5m, 12h, 30d, 2w or 1y")
    return seconds


def _whole(seconds: float) -> int:
    if seconds >= _MOST_SECONDS:
        raise typer.BadParameter("this duration is too long")
    if not seconds.is_integer():
        raise typer.BadParameter(f"{seconds:g} is not a whole number of seconds")
    return int(seconds)


def duration(text: str) -> int:
    """Returns whole seconds, and 0 for ``never``. Raises :class:`typer.BadParameter`, which means wrong usage."""
    return 0 if text == "never" else _whole(_seconds(text))


def in_words(seconds: float) -> str:
    """Formats seconds in the largest unit that divides them, such as ``90m``, and 0 as ``never``."""
    if seconds == 0:
        return "never"
    unit = next((name for name, size in reversed(UNITS.items()) if seconds % size == 0), "s")
    return f"{seconds / UNITS[unit]:.15g}{unit}"


def moment(text: str, now: float, option: str | None = None, *, past: bool = False) -> int:
    """Returns Unix seconds for Unix seconds, an ISO 8601 time, or a duration after ``now`` (with ``past``: before it).

    A time without an offset is in UTC, and a note says so. Raises :class:`typer.BadParameter`.
    """
    seconds, span = -1.0, read_span(text)
    with contextlib.suppress(ValueError):
        if span is not None:
            seconds = max(0, now - span) if past else now + span
        elif text.strip().replace(".", "", 1).isdigit():
            seconds = float(text)
        elif (parsed := datetime.fromisoformat(text.strip())).tzinfo is None:
            echo(f"{text} has no time zone, so it is read as UTC. Add Z, or an offset such as +02:00.", err=True)
            seconds = parsed.replace(tzinfo=UTC).timestamp()
        else:
            seconds = parsed.timestamp()
    if not 0 <= seconds <= LAST_SECOND:
        raise typer.BadParameter(
            f"{text!r} is not a time: write 2026-01-31T12:00:00Z, Unix seconds, or a duration such as 12h",
            param_hint=option,
        )
    return int(seconds)


def seconds_until(text: str) -> int:
    """Returns the seconds from now to an ISO 8601 time, or those of a :func:`duration`."""
    try:
        datetime.fromisoformat("" if text.isdigit() else text)
    except ValueError:
        return duration(text)
    return _ahead(text)


def _ahead(text: str) -> int:
    now = int(time.time())
    if (seconds := moment(text, now) - now) < 1:
        raise typer.BadParameter("this time has passed")
    return seconds


def _within(seconds: float, least: float, most: float) -> float:
    if seconds < least:
        raise typer.BadParameter(f"it must be at least {in_words(least)}")
    if seconds > most:
        raise typer.BadParameter(f"it must be at most {in_words(most)}")
    return seconds


def _option(names: tuple[str, ...], metavar: str, help: str, read: Callable[[str], float]) -> Any:
    # Typer also passes the default to the parser.
    return typer.Option(*names, metavar=metavar, help=help, parser=lambda given: read(str(given)), show_default=False)


def duration_option(*names: str, help: str, least: float = 0, most: float = math.inf, whole: bool = False) -> Any:
    """Declares an option that takes ``5m`` or a number of seconds. The command gets seconds.

    ``help`` must name the default.
    """

    def read(text: str) -> float:
        seconds = _within(_seconds(text), least, most)
        return _whole(seconds) if whole else seconds

    return _option(names, "DURATION", help, read)


def expires_option(what: str, default_days: int, most_days: float = math.inf) -> Any:
    """Declares ``--expires`` for a document or certificate. The command gets the days from now, as a fraction.

    A small number without a unit means days.
    """

    def read(text: str) -> float:
        with contextlib.suppress(ValueError):
            if (days := float(text)) < _MOST_DAYS:
                return _within(days * UNITS["d"], 1, most_days * UNITS["d"]) / UNITS["d"]
        return _within(_ahead(text), 1, most_days * UNITS["d"]) / UNITS["d"]

    help = f"When the {what} expires: a duration from now, or an ISO 8601 time. Default: {default_days}d."
    return _option(("--expires",), "TIME", help, read)
