"""Reads JSON Lines: one object on each line. Its members are the columns, and an absent member is null."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

from keyquorum.addons.prepare.pipeline import MAX_COLUMNS
from keyquorum.addons.prepare.reading import grid
from keyquorum.addons.prepare.reading.delimited import utf8_pieces
from keyquorum.addons.prepare.reading.table import ColumnRequest, Table, refusal
from keyquorum.addons.prepare.reading.values import ENCODING_ADVICE


def _lines(file: BinaryIO, encoding: str) -> Iterator[tuple[int, bytes]]:
    file.seek(0)
    number, rest = 1, b""
    for piece in utf8_pieces(file, encoding):
        lines = (rest + piece).splitlines(keepends=True)
        rest = lines.pop() if lines and not lines[-1].endswith(b"\n") else b""
        yield from enumerate(lines, number)
        number += len(lines)
        if len(rest) > grid.MAX_ROW:
            raise grid.too_long(number)


def _records(file: BinaryIO, request: ColumnRequest) -> Iterator[tuple[int, dict[str, object]]]:
    decode = json.JSONDecoder(object_pairs_hook=tuple, parse_float=Decimal).decode
    spelt = lru_cache(MAX_COLUMNS)(request.name)
    for number, line in _lines(file, request.settings.encoding):
        if line.isspace():
            continue
        try:
            pairs = decode(line.decode())
        except UnicodeDecodeError:
            raise refusal(f"row {number} is not UTF-8", ENCODING_ADVICE) from None
        except (ValueError, ArithmeticError, RecursionError):
            pairs = None
        if not isinstance(pairs, tuple):
            raise refusal(
                f"row {number} is not a JSON object",
                "Write one object on each line: no array around them, no comments, no trailing commas.",
            )
        record = {spelt(name): value for name, value in pairs}
        if len(record) != len(pairs):
            raise refusal(f"row {number} has two fields with the same name", "Remove one of them.")
        yield number, record


@contextmanager
def open_json_lines(path: Path, request: ColumnRequest) -> Iterator[Table]:
    with path.open("rb") as file:
        names: dict[str, None] = {}
        for _, record in _records(file, request):
            names |= dict.fromkeys(record)
            if len(names) > MAX_COLUMNS:
                raise refusal(f"the file has more than {MAX_COLUMNS} columns", "Remove fields that you do not need.")
            if request.read is not None and len(names) >= len(request.declared):
                break
        kinds = {name: request.types.get(name, "string") for name in request.choose(list(names))}

        def cell(number: int, name: str, value: object) -> str:
            if isinstance(value, tuple | list):
                raise refusal(f"row {number}, column {name!r} is a list or an object", "Flatten or drop the column.")
            return value if isinstance(value, str) else grid.cell_text(value, kinds[name])

        def rows() -> Iterator[tuple[int, list[str]]]:
            for number, record in _records(file, request):
                if not record.keys() <= names.keys():
                    request.choose([*(names | record)])
                yield number, [cell(number, name, record.get(name)) if name in kinds else "" for name in names]

        yield grid.typed(list(names), grid.blocks_of(rows()), request, point=True)
