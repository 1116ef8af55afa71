"""Tests the limits on the unpacked size and row length of inputs, and which thread reads them."""

from __future__ import annotations

import io
from pathlib import Path

import pyarrow as pa
import pyarrow.ipc as ipc
import pyarrow.parquet as pq
import pytest

from keyquorum.addons.prepare.reading import delimited, grid, unpacking
from keyquorum.addons.prepare.reading.sources import Input
from keyquorum.addons.prepare.reading.table import ColumnRequest
from keyquorum.addons.prepare.writing import writing
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from tests.support.samples.preparing import prepared, read, write

KEEP = 'name = "x"\n[columns.a]\ndo = "keep"\n[columns.b]\ndo = "mask"\nkeep_last = 2\n'


def repeated(path: Path, rows: int, size: int) -> Path:
    """A file with one value of ``size`` bytes, which all ``rows`` use."""
    column = pa.DictionaryArray.from_arrays(pa.array([0] * rows, pa.int32()), pa.array(["y" * size]))
    table = pa.table({"a": pa.array(range(rows)), "b": column})
    if path.suffix == ".parquet":
        pq.write_table(table, path, compression="zstd", store_schema=False)
    else:
        with ipc.new_file(path, table.schema, options=ipc.IpcWriteOptions(compression="zstd")) as writer:
            writer.write_table(table)
    return path


@pytest.mark.parametrize("suffix", [".parquet", ".arrow"])
def test_a_small_file_that_unpacks_to_gigabytes_is_refused_before_it_is_unpacked(tmp_path: Path, suffix: str) -> None:
    source = repeated(tmp_path / f"in{suffix}", 2000, 1_000_000)
    assert source.stat().st_size < 20_000
    before = pa.default_memory_pool().max_memory()
    with pytest.raises(MalformedError) as caught:
        prepared(KEEP, source, tmp_path / "out.parquet")
    assert caught.value.reason is Reason.TOO_LARGE
    assert pa.default_memory_pool().max_memory() - before < 100 << 20
    assert [each.name for each in tmp_path.iterdir()] == [source.name]


@pytest.mark.parametrize("suffix", [".parquet", ".arrow"])
def test_long_values_are_unpacked_in_small_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str) -> None:
    monkeypatch.setattr(unpacking, "AT_ONCE", 100_000)
    source = repeated(tmp_path / f"in{suffix}", 500, 1000)
    sizes = [batch.num_rows for batch in Input([source], ColumnRequest(frozenset())).batches()]
    assert sum(sizes) == 500
    assert max(sizes) <= 100
    found = read(prepared(KEEP, source, tmp_path / "out.parquet").output)
    assert found == {"a": list(range(500)), "b": ["*" * 998 + "yy"] * 500}


@pytest.mark.parametrize("text", ["a,b\n1," + "y" * 200 + "\n", "a" * 200 + ",b\n1,2\n", 'a,b\n1,"' + "y\n" * 99])
def test_a_csv_row_that_is_too_long_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    for module, name in ((grid, "BLOCK"), (grid, "MAX_ROW"), (delimited, "_START")):
        monkeypatch.setattr(module, name, 64)
    (tmp_path / "in.csv").write_text(text)
    with pytest.raises(MalformedError) as caught:
        prepared(KEEP, tmp_path / "in.csv", tmp_path / "out.csv")
    assert caught.value.reason in (Reason.TOO_LARGE, Reason.MALFORMED)
    assert caught.value.reason is Reason.TOO_LARGE or '"' in text


@pytest.mark.slow
@pytest.mark.parametrize("line_break", ["\n", "\r\n", "\r"])
def test_csv_rows_are_whole_wherever_a_block_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line_break: str
) -> None:
    values = ["plain", "two\nlines", 'a "quoted" word', "", "a, comma", 'an unquoted 5" pipe'] * 9
    cells = [each if "5" in each or each == "plain" else '"' + each.replace('"', '""') + '"' for each in values]
    rows = [f"{number},{cell}" for number, cell in enumerate(cells)]
    (tmp_path / "in.csv").write_bytes(line_break.join(["a,b", *rows, ""]).encode())
    pipeline = 'name = "x"\n[types]\na = "int64"\n[columns.a]\ndo = "keep"\n[columns.b]\ndo = "keep"\n'
    monkeypatch.setattr(grid, "MAX_ROW", 256)
    monkeypatch.setattr(delimited, "_START", 8)
    for size in (16, 50, 333, 4096):
        monkeypatch.setattr(grid, "BLOCK", size)
        made = prepared(pipeline, tmp_path / "in.csv", tmp_path / f"{size}.parquet")
        assert read(made.output) == {"a": list(range(len(values))), "b": [each or None for each in values]}


def test_an_error_names_the_row_of_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grid, "BLOCK", 32)
    monkeypatch.setattr(delimited, "_START", 8)
    (tmp_path / "in.csv").write_text("a\n" + "1\n" * 100 + "x\n" + "1\n" * 100)
    with pytest.raises(MalformedError, match="row 102,"):
        prepared(
            'name = "x"\n[types]\na = "int64"\n[columns.a]\ndo = "keep"\n', tmp_path / "in.csv", tmp_path / "o.csv"
        )


@pytest.mark.parametrize("suffix", [".parquet", ".arrow", ".csv"])
def test_the_readers_of_pyarrow_get_no_python_object(tmp_path, monkeypatch, suffix):
    """Their threads outlive an error. If one uses or frees such an object while Python ends, the process aborts."""
    source = write(tmp_path / f"in{suffix}", {"a": [1], "b": ["x"]})
    given = []

    def watched(real):
        return lambda first, *rest, **more: given.append(first) or real(first, *rest, **more)

    for module, name in ((pq, "ParquetFile"), (ipc, "open_stream"), (pa, "BufferReader")):
        monkeypatch.setattr(module, name, watched(getattr(module, name)))
    prepared(KEEP, source, tmp_path / "out.csv")
    assert given
    assert all(isinstance(each, pa.OSFile) or each.is_mutable for each in given)


def as_csv(cells, name="a"):
    batch, file = pa.record_batch({name: cells}), io.BytesIO()
    with writing(file, "csv", batch.schema) as sink:
        sink.write_batch(batch)
    return file.getvalue()


@pytest.mark.parametrize("cell", ["=1+1", "@SUM(A1)", "-2+A1", "+1+1", "\t=A1", "＝A1", "x;=A1"])
def test_a_formula_is_refused_in_a_csv_file(cell):
    for cells in (pa.array([None, cell]), pa.array([cell]).dictionary_encode(), pa.array([cell.encode()])):
        with pytest.raises(RefusedError, match="column 'a' has a cell that a spreadsheet would run") as caught:
            as_csv(cells)
        assert cell not in str(caught.value)
    with pytest.raises(RefusedError, match="the header"):
        as_csv(["x"], name=cell)


def test_a_pipeline_can_allow_formulas(tmp_path):
    source = write(tmp_path / "in.parquet", {"a": ["=1+1"], "b": ["secret"]})
    with pytest.raises(RefusedError, match="formula"):
        prepared(KEEP, source, tmp_path / "out.csv")
    assert list(tmp_path.iterdir()) == [source]
    prepared(f"allow_formulas = true\n{KEEP}", source, tmp_path / "out.csv")
    assert read(tmp_path / "out.csv")["a"] == ["=1+1"]


def test_signed_numbers_are_no_formulas():
    assert as_csv(["-1.5e-3", "+41 79 000", "-", "a=b", ">= 5", None]).count(b"\n") == 7
    assert as_csv([-1.0, float("-inf")]) == b'"a"\n-1\n-inf\n'
    assert as_csv([None]) == b'"a"\n\n'
