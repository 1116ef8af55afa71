"""Prints tables. A simple table that fits is written directly, because rich takes longer to load than a command."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

__all__ = ["by_rich", "simple"]

_PIPE_WIDTH = 160
_RICH_VARIABLES = ("FORCE_COLOR", "TTY_COMPATIBLE")


def by_rich(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Prints any table to standard output, and folds what does not fit."""
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    out = Table(title=title or None, box=box.SIMPLE_HEAD, title_justify="left")
    for name in columns:
        out.add_column(name, overflow="fold")
    for row in rows:
        out.add_row(*map(Text, row))
    Console(width=None if sys.stdout.isatty() else _PIPE_WIDTH).print(out)


def simple(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str | None:
    """The text that :func:`by_rich` would print, or None if the table or standard output needs rich."""
    cells = [cell for row in (columns, *rows) for cell in row]
    if title or any(len(row) != len(columns) for row in rows) or any(mark in "".join(columns) for mark in "[:"):
        return None
    if not all(cell.isascii() and cell.isprintable() and cell == cell.strip() for cell in cells):
        return None
    widths = [max(map(len, column)) for column in zip(columns, *rows, strict=True)]
    total = sum(widths) + 3 * len(widths) + 1
    if 0 in widths or total > _room():
        return None

    def line(row: Sequence[str], bold: bool = False) -> str:
        padded = (f" {cell:<{width}} " for cell, width in zip(row, widths, strict=True))
        return f" {' '.join(f'{chr(27)}[1m{each}{chr(27)}[0m' if bold else each for each in padded)} "

    lines = [" " * total, line(columns, sys.stdout.isatty()), f" {'─' * (total - 2)} ", *map(line, rows), " " * total]
    return "\n".join(lines) + "\n"


def _room() -> int:
    """The columns of standard output. 0 if it is anything but a pipe, a file or a usual terminal, in UTF-8."""
    usual = sys.platform != "win32" and (getattr(sys.stdout, "encoding", None) or "utf").lower().startswith("utf")
    if not usual or any(name in os.environ for name in _RICH_VARIABLES):
        return 0
    if not sys.stdout.isatty():
        return _PIPE_WIDTH
    with suppress(OSError, ValueError):
        if "COLUMNS" not in os.environ and os.environ.get("TERM", "").lower() not in ("dumb", "unknown"):
            return os.get_terminal_size(sys.stdout.fileno()).columns
    return 0
