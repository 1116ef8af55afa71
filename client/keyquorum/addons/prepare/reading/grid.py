"""Makes a table from rows of text cells. People put titles, blank rows and totals around their data."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from keyquorum.addons.prepare.input_settings import SPACES, normal
from keyquorum.addons.prepare.reading.table import ColumnRequest, Table, batch_of, folded, refusal
from keyquorum.addons.prepare.reading.values import CellReader
from keyquorum_core.errors import MalformedError, Reason

HEADER_ROWS: Final = 100
"""The header is searched in this many rows: it is the first row with the most declared names."""
BLOCK: Final = 4 << 20
MAX_ROW: Final = 16 << 20
_BLANK: Final = "^(" + "|".join("".join(rf"\x{byte:02x}" for byte in each.encode()) for each in SPACES) + ")*$"
_TOTALS: Final = re.compile(
    r"((grand |sub)?total[se]?|totaal|sum|summe|gesamt(summe|ergebnis)?|somme|итого|合計|合计) ?:?"
)


@dataclass(frozen=True)
class RowBlock:
    """Some rows: a binary Arrow array without nulls for each column, and a NumPy array of the rows' numbers."""

    columns: list[Any]
    rows: Any

    def only(self, chosen: Any) -> RowBlock:
        return self if chosen.all() else RowBlock([each.filter(chosen) for each in self.columns], self.rows[chosen])


def too_long(row: int, most: int = MAX_ROW) -> MalformedError:
    return MalformedError(
        Reason.TOO_LARGE,
        f"row {row} is too long",
        expected=f"at most {most} bytes",
        next_step="Look for a missing line break or quotation mark. Parquet files may have longer values.",
    )


def cell_text(value: object, kind: str) -> str:
    """Writes a value of Excel or JSON for a column of type ``kind``, so that it has only one reading."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float | Decimal) and math.isfinite(value):
        if value and -(2**63) < value < 2**63 and value == int(value):
            return str(int(value))
        if value and kind != "string":  # no decimal mark: 1.234 becomes 1234e-3
            sign, digits, exponent = Decimal(str(value)).as_tuple()
            return f"{'-' * sign}{''.join(map(str, digits))}e{exponent}"
        return str(value or 0)
    return "" if value is None else str(value)


def blocks_of(rows: Iterable[tuple[int, Sequence[str] | Sequence[bytes]]]) -> Iterator[RowBlock]:
    """Collects numbered rows of equal length."""
    remaining = iter(rows)
    while True:
        numbers, cells, size = [], [], 0
        for number, row in remaining:
            if (length := sum(map(len, row))) > MAX_ROW:
                raise too_long(number)
            numbers.append(number)
            cells.append(row)
            size += length + 8 * (len(row) + 1)
            if size > BLOCK:
                break
        if not numbers:
            return
        yield RowBlock([pa.array(each, pa.binary()) for each in zip(*cells, strict=True)], np.array(numbers))


def typed(names: Sequence[str], blocks: Iterable[RowBlock], request: ColumnRequest, *, point: bool = False) -> Table:
    """Chooses the columns to read, and converts them. Columns without a name need no declaration."""
    chosen = request.choose([each for each in names if normal(each) or request.read is None])
    readers = {
        name: CellReader(name, request.types.get(name, "string"), request.settings, point=point) for name in chosen
    }
    places = {name: names.index(found) for name, found in chosen.items()}
    batches = (
        batch_of({name: read(each.columns[places[name]], each.rows) for name, read in readers.items()}, len(each.rows))
        for each in blocks
    )
    return Table(pa.schema([(name, each.type) for name, each in readers.items()]), batches)


def sheet_table(
    header: Sequence[str], blocks: Iterable[RowBlock], request: ColumnRequest, *, point: bool = False
) -> Table:
    """Like :func:`typed`, for the rows below a header. Rows that are not records are left out or refused."""
    records = (_records(header, block, request) for block in blocks)
    return typed(header, _without_totals(records, request.settings.last_row), request, point=point)


def _blank(column: Any) -> Any:
    return pc.match_substring_regex(column, _BLANK).to_numpy(zero_copy_only=False)


def _records(header: Sequence[str], block: RowBlock, request: ColumnRequest) -> RowBlock:
    blank = np.full(len(block.rows), request.settings.blank_rows == "skip")
    repeated = np.full(len(block.rows), len(header) > 1)
    for place, (name, column) in enumerate(zip(header, block.columns, strict=True), 1):
        if request.read is not None and not normal(name) and len(filled := block.rows[~_blank(column)]):
            raise refusal(
                f"row {filled[0]} has a value in column {place}, which has no name",
                "Name the column in the header and declare it, or delete it.",
            )
        if blank.any():
            blank &= _blank(column)
        if repeated.any():  # a byte-order mark can come before the first name
            same = pa.array([name.encode(), name.encode("utf-8-sig")])
            repeated &= pc.is_in(column, same).to_numpy(zero_copy_only=False)
    if repeated.any():
        raise refusal(f"row {block.rows[repeated][0]} repeats the header", "Delete it, or give each file separately.")
    return block.only(~blank)


def _without_totals(blocks: Iterable[RowBlock], last_row: str) -> Iterator[RowBlock]:
    last = None
    for block in blocks:
        if len(block.rows):
            if last is not None:
                yield last
            last = block
    if last is None:
        return
    cells = (folded(column[-1].as_py()[:64].decode(errors="replace")) for column in last.columns)
    if not last_row and _TOTALS.fullmatch(next(filter(None, cells), "")):
        raise refusal(
            f"row {last.rows[-1]} looks like totals",
            'Set last_row = "totals" in [input] to leave it out, or last_row = "data" to keep it.',
        )
    yield last.only(last.rows != last.rows[-1]) if last_row == "totals" else last
