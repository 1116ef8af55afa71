"""Prints tables. On a terminal, cells wrap at words, and no id or digest is ever split."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from keyquorum_runtime.terminal.wrapping import echo

_GAP = 3


def for_pipe(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Returns aligned columns, with one line for each row. It avoids rich, which takes long to load."""
    flat = [[" ".join(cell.splitlines()) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(columns, *flat, strict=True)]

    def line(row: Sequence[str]) -> str:
        return "  " + (" " * _GAP).join(map(str.ljust, row, widths)).rstrip()

    heading = [line(columns), " " + "─" * (sum(widths) + _GAP * len(widths) - 1)] if any(columns) else []
    return "\n".join([*([title] if title else []), "", *heading, *map(line, flat), ""]) + "\n"


def on_terminal(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Prints a table that fits the terminal. If its longest words do not fit side by side, it prints a list."""
    from rich import box
    from rich.cells import cell_len
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console(file=sys.stdout)
    cells = list(zip(columns, *rows, strict=True))
    widths = [max((cell_len(word) for cell in column for word in cell.split()), default=1) for column in cells]
    wanted = [max(map(cell_len, column)) for column in cells]
    spare = console.width - sum(widths) - _GAP * len(widths) - 1
    if spare < 0:
        _as_list(title, columns, rows)
        return
    # The columns that need the least get their full width first.
    for index in sorted(range(len(widths)), key=lambda column: wanted[column] - widths[column]):
        added = min(spare, max(0, wanted[index] - widths[index]))
        widths[index] += added
        spare -= added
    table = Table(title=title or None, box=box.SIMPLE_HEAD, title_justify="left", show_header=any(columns))
    for name, width in zip(columns, widths, strict=True):
        table.add_column(Text(name), width=width, overflow="fold")
    for row in rows:
        table.add_row(*map(Text, row))
    console.print(table)


def _as_list(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    echo(title)
    for row in rows:
        pairs = zip(columns, row, strict=True) if any(columns) else [(row[0], " ".join(row[1:]))]
        for name, cell in pairs:
            value = " ".join(cell.splitlines())  # a line feed would let a cell forge a row
            echo(f"  {name}: {value}" if name else f"  {value}")
        if any(columns):
            echo()
