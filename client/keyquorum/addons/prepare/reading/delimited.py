"""Reads CSV. The separator and the header are those that give the most declared column names.

PyArrow parses blocks of whole rows. A slower parser reads the header, and blocks with irregular rows or spaces before
quotation marks.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO, Final

import numpy as np
import pyarrow as pa
import pyarrow.csv as pacsv

from keyquorum.addons.prepare.input_settings import SEPARATORS, InputSettings, normal
from keyquorum.addons.prepare.reading import grid
from keyquorum.addons.prepare.reading.table import ColumnRequest, Table, refusal
from keyquorum.addons.prepare.reading.values import ENCODING_ADVICE

_START: Final = 1 << 20
"""The header must end within this many bytes."""
_MAX_CELLS: Final = 1 << 14
_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it starts with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (rb"(?:[^\0]\0){2}", "utf-16-le"),
    (rb"(?:\0[^\0]){2}", "utf-16-be"),
)


def _evident_encoding(start: bytes) -> str | None:
    """The encoding that a file's first four bytes show. Spreadsheets export tables as UTF-16."""
    return next((name for mark, name in _MARKS if re.match(mark, start)), None)


def utf8_pieces(file: BinaryIO, code_page: str) -> Iterator[bytes]:
    """Reads a text file as UTF-8, with a line break at its end. Data that a program appends meanwhile is not read.

    A byte-order mark overrules ``code_page``. Without either, the bytes are passed on and the caller checks them.
    """
    size = os.fstat(file.fileno()).st_size
    encoding = codecs.lookup(_evident_encoding(file.read(4)) or code_page or "utf-8").name
    decoder = codecs.getincrementaldecoder(encoding)()
    doubtful = not encoding.startswith("utf")
    file.seek(0)
    last = b"\n"
    while piece := file.read(min(size, grid.BLOCK)):
        size -= len(piece)
        if doubtful and not piece.isascii():
            doubtful = False
            text = codecs.utf_8_decode(piece, "replace", not size)[0]
            if "\ufffd" not in text and not text.isascii():
                raise refusal(f"the file looks like UTF-8, not {code_page}", "Remove encoding from [input].")
        try:
            piece = piece if encoding == "utf-8" else decoder.decode(piece, not size).encode()
        except UnicodeError:
            raise refusal(f"the file is not valid {encoding}", ENCODING_ADVICE) from None
        last = piece[-1:] or last
        yield piece
    if last != b"\n":
        yield b"\n"


class _Dialect:
    """The grammar for one separator. A quotation mark opens a value only at its start: 5" is text."""

    def __init__(self, separator: str, settings: InputSettings) -> None:
        padded = settings.normalises
        # An empty line is never a record. It stays in the block, and keeps its number, if blank rows are removed later.
        self._ignore_empty = settings.blank_rows == "keep"
        self.separator = separator
        mark, opening = re.escape(separator.encode()), b' *+"' if padded else b'"'
        inside, rest = rb'[^"]*+(?:""[^"]*+)*+', rb"[^%b\r\n]*+" % mark
        # Text may follow a closing mark only within one line. Otherwise a stray mark would swallow the next rows.
        one_line = inside.replace(b'^"', rb'^"\r\n')
        cell = rb'(?>(?!%b)%b|%b(?:%b"%b|%b" *+))' % (opening, rest, opening, one_line, rest, inside)
        self._whole = re.compile(rb"(?>%b(?>%b%b)*+[\r\n])*+" % (cell, mark, cell))
        self._cell = re.compile(rb'(?:%b(%b)")?(%b)(?:(%b)|\r\n?|\n)' % (opening, inside, rest, mark))
        self._padding = re.compile(rb'(?:\A|[%b\r\n]) ++"' % mark) if padded else None

    def end(self, data: bytes) -> int:
        """Where the last whole row ends. A final carriage return can be half of a line break."""
        size = len(data) - data.endswith(b"\r")
        found = self._whole.match(data, 0, size) if b'"' in data else None
        return found.end() if found else max(data.rfind(b"\n", 0, size), data.rfind(b"\r", 0, size)) + 1

    def rows(self, data: bytes) -> Iterator[tuple[list[bytes], int]]:
        """Yields the cells of each row, and where it ends."""
        cells: list[bytes] = []
        at = 0
        while found := self._cell.match(data, at):
            if len(cells) == _MAX_CELLS:
                raise refusal(f"a row has more than {_MAX_CELLS} cells", "Set separator in [input].")
            cells.append((found[1] or b"").replace(b'""', b'"') + found[2])
            at = found.end()
            if not found[3]:
                yield cells, at
                cells = []

    def parse(self, data: bytes, width: int, first: int) -> Generator[grid.RowBlock, None, int]:
        """Parses whole rows, of which the first has the number ``first``. Returns their count."""
        if self._padding is None or b' "' not in data or not self._padding.search(data):
            names = list(map(str, range(width)))
            own = pa.allocate_buffer(len(data))  # see the package's docstring
            memoryview(own).cast("B")[:] = data
            try:
                table = pacsv.read_csv(
                    pa.BufferReader(own),
                    pacsv.ReadOptions(column_names=names, block_size=len(data) + 1, use_threads=False),
                    pacsv.ParseOptions(
                        delimiter=self.separator, newlines_in_values=True, ignore_empty_lines=self._ignore_empty
                    ),
                    pacsv.ConvertOptions(column_types=dict.fromkeys(names, pa.binary())),
                )
            except pa.ArrowInvalid:
                pass
            else:
                yield grid.RowBlock([each.combine_chunks() for each in table.columns], first + np.arange(len(table)))
                return len(table)
        yield from grid.blocks_of(self._regular(data, width, first))
        return sum(1 for _ in self.rows(data))

    def _regular(self, data: bytes, width: int, first: int) -> Iterator[tuple[int, list[bytes]]]:
        for number, (cells, _) in enumerate(self.rows(data), first):
            if len(cells) == width:
                yield number, cells
            elif normal(b"".join(cells).decode(errors="replace")):
                raise refusal(
                    f"row {number} has {len(cells)} cells, but the header has {width}",
                    f"Put values that contain {self.separator!r} in quotation marks. Delete notes below the table.",
                )


def _header(start: bytes, request: ColumnRequest) -> tuple[_Dialect, list[bytes], int, int]:
    """Returns the dialect, the header's cells, its row number and where it ends."""
    settings = request.settings
    dialects = [_Dialect(each, settings) for each in settings.separator or SEPARATORS]
    readers = [(each, each.rows(start)) for each in dialects]
    best, most = (dialects[0], list[bytes](), 0, 0), -1
    for number in range(1, grid.HEADER_ROWS + 1):
        for dialect, rows in readers:
            for cells, end in islice(rows, 1):
                if (count := request.matches(each.decode(errors="replace") for each in cells)) > most:
                    best, most = (dialect, cells, number, end), count
                if most == len(request.declared):
                    return best
    return best


def _blocks(pieces: Iterator[bytes], dialect: _Dialect, width: int, row: int) -> Iterator[grid.RowBlock]:
    data = b""
    for piece in pieces:
        data += piece
        if end := dialect.end(data):
            row += yield from dialect.parse(data[:end], width, row)
            data = data[end:]
        if len(data) > grid.MAX_ROW:
            raise grid.too_long(row)
    if data:
        raise refusal(
            f"a quotation mark in row {row} is not closed", 'Close it. Inside quotation marks, write " as "".'
        )


@contextmanager
def open_csv(path: Path, request: ColumnRequest) -> Iterator[Table]:
    with path.open("rb") as file:
        pieces, start = utf8_pieces(file, request.settings.encoding), b""
        for piece in pieces:
            start += piece
            if len(start) > _START:
                break
        if start.startswith((b"PK\3\4", b"\xd0\xcf\x11\xe0", b"\x1f\x8b")):
            raise refusal("the file is a workbook or an archive, not CSV", "Unpack it, or correct its suffix.")
        dialect, cells, row, end = _header(start[:_START], request)
        if not cells and len(start) > _START:
            raise grid.too_long(1, _START)
        try:
            header = [each.decode() for each in cells]
        except UnicodeDecodeError:
            raise refusal(f"row {row} is not UTF-8", ENCODING_ADVICE) from None
        blocks = _blocks(chain([start[end:]], pieces), dialect, len(header), row + 1)
        yield grid.sheet_table(header, blocks, request, point=dialect.separator == ",")
