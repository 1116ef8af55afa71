"""Tests reading one table in the usual file formats. Each gives the same values, or an error with cause and setting."""

import csv
import hashlib
import io
import json
import unicodedata
from datetime import date, datetime
from pathlib import Path

import openpyxl
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keyquorum.addons.prepare.input_settings import SPACES, normal
from keyquorum.addons.prepare.reading import delimited, grid, workbook
from keyquorum.addons.prepare.reading.values import normalised
from keyquorum.addons.prepare.transforms import Tokenizer
from keyquorum.prepare import PrivacyLedger
from keyquorum_core.errors import KeyquorumError
from tests.support.samples.preparing import KEYS, KEYS_TOML, prepared, read, write

TYPES = {"id": "int64", "who": "string", "paid": "float64", "ok": "bool", "on": "date"}
ROWS = [[1, "Müller, A", 1234.5, True, date(2026, 1, 31)], [2000, "007", -1.125, False, date(2026, 2, 1)]]
RIGHT = dict(zip(TYPES, map(list, zip(*ROWS, strict=True)), strict=True))
CLEAN = 'id,who,paid,ok,on\n1,"Müller, A",1234.5,true,2026-01-31\n2000,007,-1.125,false,2026-02-01\n'
GERMAN = "id;who;paid;ok;on\n1,0;Müller, A;1.234,5;WAHR;31.01.2026\n2.000;007;-1,125;FALSCH;1.2.2026\n"
LINES = "".join(json.dumps(dict(zip(TYPES, row, strict=True)), default=str) + "\n" for row in ROWS)


@pytest.fixture(scope="module")
def kept(tmp_path_factory):
    def run(source, setting="", types=TYPES, name="in.csv"):
        folder = tmp_path_factory.mktemp("table")
        if isinstance(source, str | bytes):
            (folder / name).write_bytes(source if isinstance(source, bytes) else source.encode())
            source = folder / name
        elif isinstance(source, openpyxl.Workbook):
            source.save(folder / "in.xlsx")
            source = folder / "in.xlsx"
        columns = "".join(f'columns.{each}.do = "keep"\ntypes.{each} = "{kind}"\n' for each, kind in types.items())
        return read(prepared(f'name = "t"\n{columns}[input]\n{setting}', source, folder / "out.arrow").output)

    return run


SAVED = {
    **{each: CLEAN.encode(each) for each in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32")},
    **{ascii(end): CLEAN.replace("\n", end) for end in ("\r\n", "\r", "\r\r\n", ",\n", " \n", "\n,,,,\n", "\n \n")},
    "no last line break": CLEAN.strip(),
    "decomposed": unicodedata.normalize("NFD", CLEAN),
    "no-break space": CLEAN.replace(", A", ",\xa0A"),
    "title": "Payments; all\nid,17\n\n" + CLEAN,
    "capitals": CLEAN.replace("true", "TRUE").replace("who", "Who "),
    "spaces": CLEAN.replace(",", ", ").replace(",  ", ", "),
    "semicolons": "sep=;\n" + GERMAN,
    "tabs": GERMAN.replace(";", "\t").encode("utf-16"),
    "american": CLEAN.replace("1234.5", '"1,234.5"')
    .replace("2026-01-31", "1/31/2026")
    .replace("2026-02-01", "2/1/2026"),
    "accountant": CLEAN.replace("-1.125", "(1.125)").replace("2000", "2'000").replace("2026-02-01", "1 Feb 2026"),
}


@pytest.mark.parametrize("way", SAVED)
def test_csv_saved_in_another_way_gives_the_same_values(kept, way):
    assert kept(SAVED[way]) == RIGHT


@pytest.mark.parametrize(
    ("text", "kind", "setting", "right"),
    [
        ("Zoë".encode("cp1252"), "string", 'encoding = "windows-1252"', ["Zoë"]),
        ("表".encode("shift_jis"), "string", 'encoding = "shift_jis"', ["表"]),
        (b"1.234", "float64", 'decimal = ","', [1234]),
        (b"1,234", "float64", 'decimal = ","', [1.234]),
        (b"2.000", "int64", 'decimal = "."', [2]),
        (b"01/02/2026", "date", 'date_order = "dmy"', [date(2026, 2, 1)]),
        (b"1/2/2026 12:05 AM", "timestamp", 'date_order = "mdy"', [datetime.fromisoformat("2026-01-02 00:05")]),
        (b"n/a", "int64", 'missing = ["n/a"]', [None]),
        (b"x;1\nTotal", "string", 'last_row = "totals"', ["x"]),
        (b"x;1\nTotal", "string", 'last_row = "data"', ["x", "Total"]),
    ],
)
def test_a_doubtful_file_is_refused_with_the_setting_that_reads_it(kept, text, kind, setting, right):
    data, types = b"a;b\n" + text + b";1\n", {"a": kind, "b": "int64"}
    with pytest.raises(KeyquorumError, match=rf"in\.csv: row \d.*{setting.split()[0]} = "):
        kept(data, "", types)
    assert kept(data, setting, types)["a"] == right


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("in.csv", "", "is empty"),
        ("in.csv", CLEAN + CLEAN, "row 4 repeats the header"),
        ("in.csv", CLEAN.partition("\n")[2], "no header"),
        ("in.csv", CLEAN.replace('"', ""), "row 2 has 6 cells"),
        ("in.csv", CLEAN.replace('A"', "A").replace("007", '"007"'), "mark in row 2 is not closed"),
        ("in.csv", CLEAN.replace("\n", ",x\n").replace("on,x", "on,"), "column 6, which has no name"),
        ("in.csv", CLEAN.replace("\n2000", "\n\nMüller"), "row 4, column 'id'.*'xxxxxx' is not a whole number"),
        ("in.csv", CLEAN.replace("2000", "1.23457E+15"), "not a whole number"),
        ("in.csv", CLEAN.replace("2026-01-31", "31.01.26"), "not a date"),
        ("in.csv", CLEAN.replace("2026-01-31", "2026-01-31 10:00"), "not a date"),
        ("in.csv", GERMAN.replace("-1,125", "0.5"), "row 3.*written differently"),
        ("in.jsonl", LINES + '{"more": 1}', "not declared: 'more'"),
        ("in.jsonl", LINES + '{"id": 1, "id": 2}', "same name"),
        ("in.jsonl", LINES + '{"id": 1.234}', "not a whole number"),
        ("in.jsonl", LINES + '{"who": ["Müller"]}', "a list or an object"),
        ("in.jsonl", f"[{LINES}]", "no array"),
        ("in.xlsx", CLEAN, "not a readable workbook"),
        ("in.xls", CLEAN, r"unknown format.*\.xlsx"),
    ],
)
def test_a_broken_file_is_refused_with_the_cause_and_without_its_data(kept, name, text, cause):
    with pytest.raises(KeyquorumError, match=cause) as caught:
        kept(text, name=name)
    assert "ller" not in f"{caught.value} {caught.value.details}"


def test_a_code_page_does_not_garble_unicode(kept):
    assert kept(SAVED["utf-8-sig"], 'encoding = "cp1252"') == RIGHT
    with pytest.raises(KeyquorumError, match="looks like UTF-8"):
        kept(CLEAN, 'encoding = "cp1252"')


def test_a_column_keeps_its_reading_in_later_blocks(kept, monkeypatch):
    monkeypatch.setattr(grid, "BLOCK", 7)
    monkeypatch.setattr(delimited, "_START", 20)
    assert kept(SAVED["tabs"]) == kept(LINES, name="in.jsonl") == RIGHT
    with pytest.raises(KeyquorumError, match="row 3"):
        kept(GERMAN.replace("-1,125", "0.5"))


def test_times_with_a_zone_become_utc_and_do_not_mix_with_others(kept):
    text, types = "a\n2026-01-31T10:00:00+02:00\n", {"a": "timestamp"}
    assert kept(text, "", types) == {"a": [datetime.fromisoformat("2026-01-31 08:00")]}
    with pytest.raises(KeyquorumError, match="row 3"):
        kept(text + "2026-01-31 10:00:00", "", types)


def test_a_row_is_blank_only_if_its_dropped_cells_are_blank_too(tmp_path):
    (tmp_path / "in.csv").write_bytes(b"a,b\n,\xfc\n,\n\n")
    pipeline = 'name = "t"\ncolumns = {a.do = "keep", b.do = "drop"}\n'
    assert prepared(pipeline, tmp_path / "in.csv", tmp_path / "1.csv").statement.rows_in == 1
    assert (
        prepared(pipeline + 'input.blank_rows = "keep"', tmp_path / "in.csv", tmp_path / "2.csv").statement.rows_in == 2
    )


@pytest.mark.slow
@settings(deadline=None, max_examples=40, derandomize=True)
@given(st.lists(st.tuples(*[st.text('x ,;"\n\r\t', max_size=5)] * 2), max_size=5), st.sampled_from(",;\t"))
def test_the_cells_of_another_csv_writer_come_back(kept, rows, separator):
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerows([("a", "b"), *rows])
    found = kept(text.getvalue(), "", {"a": "string", "b": "string"})
    right = [tuple(normal(cell) or None for cell in row) for row in rows]
    assert list(zip(*found.values(), strict=True)) == list(filter(any, right))


@pytest.mark.slow
@settings(deadline=None, max_examples=60, derandomize=True)
@given(st.lists(st.none() | st.text(SPACES[:10] + "auü\u0308\u212b\u3000", max_size=4)))
def test_the_fast_normal_form_equals_its_definition(values):
    assert normalised(pa.array(["x", *values])[1:]).to_pylist() == [each and normal(each) for each in values]


def test_the_normal_form_is_that_of_the_vectors():
    vectors = json.loads((Path(__file__).parents[3] / "docs/spec/vectors/prepare.json").read_text())["normal_form"]
    assert normalised(pa.array([each["text"] for each in vectors])).to_pylist() == [each["normal"] for each in vectors]


@pytest.mark.parametrize("suffix", [".csv", ".parquet"])
@pytest.mark.parametrize("form", ["nfc-trim", "none"])
def test_tokens_use_the_normal_form_that_the_provenance_records(tmp_path, suffix, form):
    names = ["Müller", "Mu\u0308ller", "Müller "]
    pipeline = 'name = "t"\ncolumns.who.do = "tokenize"\n' + 'input.normal_form = "none"\n' * (form == "none")
    made = prepared(pipeline + KEYS_TOML, write(tmp_path / f"in{suffix}", {"who": names}), tmp_path / "out.arrow")
    hashed = names if form == "none" else names[:1] * 3
    assert read(made.output)["who"] == Tokenizer(KEYS.tokenize, "who")(pa.array(hashed)).to_pylist()
    assert made.statement.tool.endswith(f" normal-form/{form}")


def test_json_lines_may_leave_members_out(kept):
    text = ('{"id": 9007199254740993}\r\n\r\n' + LINES).encode("utf-16")
    right = {name: [2**53 + 1 if name == "id" else None, *values] for name, values in RIGHT.items()}
    assert kept(text, 'decimal = ","', name="in.jsonl") == right


def book():
    made = openpyxl.Workbook()
    made.active.append(["notes"])
    sheet = made.create_sheet("data")
    for row in (["Payments"], list(TYPES), ROWS[0], [], ROWS[1]):
        sheet.append([None, *row])
    sheet["C5"], sheet["C5"].number_format = 7, "000"
    sheet["B9"].number_format = "0.0"
    return made


@pytest.mark.slow
def test_the_sheet_with_the_declared_columns_is_read(kept):
    made = book()
    assert kept(made) == RIGHT
    made.copy_worksheet(made["data"])["B3"] = 5
    with pytest.raises(KeyquorumError, match=r"Set sheet in .*'data', 'data Copy'"):
        kept(made)
    assert kept(made, 'sheet = "Data copy"')["id"] == [5, 2000]


@pytest.mark.parametrize(
    ("cell", "value", "cause"),
    [
        ("D3", "=1+1", "no result"),
        ("C3", "#REF!", "has the error"),
        ("C3", 10**16, "15 digits"),
        ("H3", 1, "no header"),
    ],
)
def test_a_cell_without_a_true_value_is_refused(kept, cell, value, cause):
    made = book()
    made["data"][cell] = value
    with pytest.raises(KeyquorumError, match=cause):
        kept(made)


def test_a_workbook_that_unpacks_to_too_much_is_refused(kept, monkeypatch):
    monkeypatch.setattr(workbook, "_MAX_SHARED", 100)
    with pytest.raises(KeyquorumError, match="too large"):
        kept(book())


def test_several_files_are_one_table(kept, tmp_path):
    (tmp_path / "a.csv").write_bytes(GERMAN.encode())
    other = {**dict(reversed(RIGHT.items())), "id": pa.array(RIGHT["id"], pa.int16())}
    files = [tmp_path / "a.csv", write(tmp_path / "b.parquet", other)]
    assert kept(files) == {name: values * 2 for name, values in RIGHT.items()}
    for wrong, cause in (
        (files * 2, "count twice"),
        (tmp_path, "several formats"),
        ([*files, write(tmp_path / "c.parquet", {**RIGHT, "who": [1, 2]})], "c.parquet: a column has another type"),
    ):
        with pytest.raises(KeyquorumError, match=cause):
            kept(wrong)


def test_the_folders_of_a_partitioned_table_are_columns(kept, tmp_path):
    for year in ("2025", "2026", "__HIVE_DEFAULT_PARTITION__"):
        (folder := tmp_path / f"year={year}" / "city=St.%20Gallen").mkdir(parents=True)
        write(folder / "part-0.parquet", {"a": [1]})
    (tmp_path / "_SUCCESS").touch()
    found = kept(tmp_path, "", {"a": "int64", "year": "int64", "city": "string"})
    assert found == {"a": [1] * 3, "year": [2025, 2026, None], "city": ["St. Gallen"] * 3}
    with pytest.raises(KeyquorumError, match="not declared: 'city', 'year'"):
        kept(tmp_path, "", {"a": "int64"})


def test_a_count_covers_all_files_and_the_statement_names_them(tmp_path):
    files = [write(tmp_path / f"in.{kind}", {"a": [1, 2]}) for kind in ("csv", "parquet", "arrow")]
    ledger = PrivacyLedger(tmp_path / "ledger")
    ledger.set_budget("d", 10**9)
    pipeline = 'name="t"\ndataset="d"\ncolumns.a.do="drop"\naggregate=[{name="n", what="count", epsilon=900}]'
    made = prepared(pipeline, files, tmp_path / "out.arrow", ledger=ledger)
    assert read(made.output)["value"] == [6]
    assert set(made.statement.inputs) == {hashlib.sha256(each.read_bytes()).hexdigest() for each in files}
