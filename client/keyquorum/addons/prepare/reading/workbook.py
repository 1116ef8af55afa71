"""Reads one sheet of an Excel workbook with openpyxl. Formulas give their stored results. Hidden rows are read too."""

from __future__ import annotations

import re
import warnings
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, time
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, Final

from keyquorum.addons.prepare.extra import require
from keyquorum.addons.prepare.reading import grid
from keyquorum.addons.prepare.reading.table import ColumnRequest, Table, folded, refusal
from keyquorum.addons.prepare.reading.unpacking import UnpackingLimit
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason

_MAX_ROWS: Final = 1 << 20  # Excel's own limit
_MAX_SHARED: Final = 256 << 20
_Rows = Iterator[tuple[int, tuple[Any, ...]]]


@contextmanager
def _library() -> Iterator[None]:
    """openpyxl raises errors of any type for a damaged file, and warns about styles, which do not matter here."""
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except (KeyquorumError, MemoryError):
        raise
    except Exception as error:
        raise refusal(
            f"the file is not a readable workbook ({type(error).__name__})", "Save it as .xlsx, without a password."
        ) from None


def _load(file: BinaryIO, size: int, *, results: bool) -> Any:
    require("openpyxl")
    import openpyxl

    with _library(), zipfile.ZipFile(file) as archive:
        UnpackingLimit(size).use(sum(each.file_size for each in archive.infolist()))
        # Sheets are streamed and pictures are not read. The rest stays in memory.
        shared = sum(
            each.file_size for each in archive.infolist() if not re.match("xl/(worksheets|media)/", each.filename)
        )
        if shared > _MAX_SHARED:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the workbook's shared texts are too large",
                expected=f"at most {_MAX_SHARED} bytes",
                actual=shared,
                next_step="Save the sheet as CSV.",
            )
        return openpyxl.load_workbook(file, read_only=True, data_only=results, keep_links=False)


def _rows(sheet: Any) -> _Rows:
    sheet.reset_dimensions()  # some programs store a wrong size, which would cut the table
    rows = enumerate(sheet.iter_rows(), 1)
    while True:
        with _library():
            some = list(islice(rows, grid.HEADER_ROWS))
        if not some:
            return
        if some[-1][0] > _MAX_ROWS:
            raise refusal(f"the sheet has more than {_MAX_ROWS} rows", "Save it as CSV.")
        yield from some


def _header(sheet: Any, request: ColumnRequest) -> tuple[int, list[str]]:
    rows = (
        (number, [grid.cell_text(cell.value, "string") for cell in cells])
        for number, cells in islice(_rows(sheet), grid.HEADER_ROWS)
    )
    return max(rows, key=lambda row: request.matches(row[1]), default=(0, []))


def _sheet(book: Any, request: ColumnRequest) -> Any:
    if named := request.settings.sheet:
        found = [each for each in book.worksheets if folded(each.title) == folded(named)]
    else:
        counts = {each: request.matches(_header(each, request)[1]) for each in book.worksheets}
        most = max(counts.values(), default=0)
        found = [each for each, count in counts.items() if count == most]
        found = found if most == len(request.declared) else found[:1]
    if len(found) != 1:
        raise refusal(
            "several sheets have the declared columns" if found else f"the workbook has no sheet {named!r}",
            f"Set sheet in [input] to one of {', '.join(repr(each.title) for each in found or book.worksheets)[:200]}.",
        )
    return found[0]


class _Formulas:
    """Finds formulas without a result, which look like empty cells. It reads the sheet again only if it is asked."""

    def __init__(self, sheet: Callable[[], Any]) -> None:
        self._sheet = sheet
        self._rows: _Rows | None = None
        self._row: tuple[int, tuple[Any, ...]] = (0, ())

    def __contains__(self, cell: Any) -> bool:
        if cell.value is not None or cell.data_type != "n" or not hasattr(cell, "row"):
            return False
        self._rows = self._rows or _rows(self._sheet())
        while self._row[0] < cell.row:
            self._row = next(self._rows)
        return bool(self._row[1][cell.column - 1].data_type == "f")


def _text(cell: Any, kind: str | None, request: ColumnRequest, formulas: _Formulas) -> str:
    """The cell's text for a column of type ``kind``. A column that is not read has no type."""
    value = cell.value
    if kind is None:
        return grid.cell_text(value, "string")
    if cell in formulas:
        raise refusal(f"the formula in cell {cell.coordinate} has no result", "Open the workbook in Excel and save it.")
    if cell.data_type == "e" and value not in request.settings.missing:
        raise refusal(
            f"cell {cell.coordinate} has the error {value!r:.20}", "Correct it, or list it in [input] missing."
        )
    if isinstance(value, datetime) and value.time() == time() and "h" not in cell.number_format.lower():
        return value.date().isoformat()
    text = grid.cell_text(value, kind)
    if cell.data_type == "n" and value is not None and kind != "float64":
        if abs(value) >= 10**15:
            raise refusal(f"Excel keeps only 15 digits of cell {cell.coordinate}", "Enter long ids as text.")
        if text.isdigit() and re.fullmatch("0+", cell.number_format):  # postal codes and ids with leading zeros
            return text.zfill(len(cell.number_format))
    return text


@contextmanager
def open_workbook(path: Path, request: ColumnRequest) -> Iterator[Table]:
    size = path.stat().st_size
    with path.open("rb") as file:
        sheet = _sheet(_load(file, size, results=True), request)
        formulas = _Formulas(lambda: _load(file, size, results=False)[sheet.title])
        start, header = _header(sheet, request)
        kinds = [
            request.types.get(name, "string") if request.read is None or name in request.read else None
            for name in map(request.name, header)
        ]

        def rows() -> Iterator[tuple[int, list[str]]]:
            allowance = UnpackingLimit(size)  # for dropped columns too: many cells can share one long text
            for number, cells in islice(_rows(sheet), start, None):
                with _library():
                    for cell in cells[len(header) :]:
                        if grid.cell_text(cell.value, "string").strip():
                            raise refusal(f"cell {cell.coordinate} has no header", "Name its column, or delete it.")
                    texts = [_text(cell, kind, request, formulas) for cell, kind in zip(cells, kinds, strict=False)]
                allowance.use(sum(map(len, texts)) + 8 * len(header))
                yield number, texts + [""] * (len(header) - len(texts))

        yield grid.sheet_table(header, grid.blocks_of(rows()), request)
