"""Targets for the files that people give to the client."""

import io
import tempfile
import zipfile
from functools import cache, partial
from pathlib import Path

from keyquorum.addons.prepare.reading.sources import Input
from keyquorum.addons.prepare.reading.table import ColumnRequest
from keyquorum.cluster.files.documents import load_document
from tests.fuzz.target import Target

TYPES = {"a": "int64", "b": "string", "c": "float64", "d": "timestamp"}
SHEET = "xl/worksheets/sheet1.xml"
CSV = 'title\na;b;c;d\n1; "ü""x";1.234,5;31.01.2026 10:00\n;;;\n'


def table(suffix, data):
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, f"in.{suffix}")).write_bytes(data)
        return list(Input([path], ColumnRequest(frozenset(TYPES), tuple(TYPES), TYPES)).batches())


@cache
def workbook_parts():
    import openpyxl

    book, out = openpyxl.Workbook(), io.BytesIO()
    for row in (list(TYPES), [1, "x", 0.5, "2026-01-31"]):
        book.active.append(row)
    book.save(out)
    with zipfile.ZipFile(out) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def sheet(data):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for name, part in {**workbook_parts(), SHEET: data}.items():
            archive.writestr(name, part)
    return table("xlsx", out.getvalue())


INPUTS = (
    Target("yaml", lambda data: load_document(data, "fuzz"), lambda: [b"a: [1, 'NO', {b: 0.5}]", b"[01, 1:30]"], 512),
    Target("csv", partial(table, "csv"), lambda: [CSV.encode(), CSV.encode("utf-16")], 512),
    Target(
        "json-lines", partial(table, "jsonl"), lambda: [b'{"a":1,"b":"\\u00fc","c":1.5e3,"d":"2026-01-31"}\n{}'], 512
    ),
    Target("workbook", sheet, lambda: [workbook_parts()[SHEET]], 2048),
)
