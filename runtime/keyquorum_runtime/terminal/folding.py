"""Breaks long lines before the terminal does, so that another person's text never begins a row of the screen."""

from __future__ import annotations

from typing import Final, TextIO

from keyquorum_core.errors import printable
from keyquorum_runtime.terminal.wrapping import columns_of

_CONTINUED: Final = "    | "


def folded(line: str, stream: TextIO) -> str:
    """``line`` in rows that fit the terminal of ``stream``. Each row after the first begins with a bar.

    For a pipe or a file, only the line feeds in ``line`` begin a row."""
    return folded_to(line, columns_of(stream))


def folded_to(line: str, columns: int) -> str:
    """As :func:`folded`, for a known width. A width of 0 has no limit."""
    rows: list[str] = []
    for part in printable(line).replace("\t", " ").split("\n"):
        start = 0
        while start < len(part):
            prefix = _CONTINUED if rows else ""
            end = _end_of_row(part, start, columns - len(prefix)) if columns else len(part)
            rows.append(prefix + part[start:end])
            start = end
    return "\n".join(rows)


def _end_of_row(text: str, start: int, room: int) -> int:
    for index in range(start, len(text)):
        # Terminals disagree on which characters are wide, so all but ASCII count as wide.
        room -= 1 if text[index].isascii() else 2
        if room < 0 and index > start:
            # A digest stays in one piece if it fits a row.
            space = text.rfind(" ", start + len(_CONTINUED), index)
            return index if space < 0 else space + 1
    return len(text)
