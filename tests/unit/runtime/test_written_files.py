"""Tests reading YAML, JSON and TOML in the forms in which people write and save them."""

import pytest

from keyquorum.cluster.files.documents import load_document
from keyquorum.prepare import parse_pipeline
from keyquorum_admission.manifests import read_manifests
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError


@pytest.mark.parametrize("load", [load_document, read_manifests])
@pytest.mark.parametrize(
    ("text", "readings"),
    [
        ("minimum_tcb: {sev-snp.microcode: 0211}", "decimal number 211 or the octal number 137"),
        ("a: -0_10", "decimal number -10 or the octal number -8"),
        ("a: 089", 'decimal number 89 or the text "089"'),
        ("a: 1:30", 'text "1:30" or the number 90'),
        ("a: 1:30.5", 'text "1:30.5" or the number 90.5'),
        ("regions: [CH, NO]", 'text "NO" or false'),
        ("jurisdiction: NO", 'text "NO" or false'),
        ("on: 1", 'text "on" or true'),
        ("title: 2026-01-31", 'text "2026-01-31" or a date'),
        ('a: !!int "0211"', "a tag"),
        ("a: ! 0211", "a tag"),
        ("<<: {first: 2}", "duplicate key"),
    ],
)
def test_a_value_with_two_readings_is_refused_with_both(load, text, readings):
    with pytest.raises(MalformedError, match=readings):
        load(f"first: 1\n{text}\n".encode(), "file")


def test_values_with_one_reading_are_read():
    found = load_document(b"a: ['0211', 'NO', 0, 0.5, 0x10, 211, TRUE, 0A001]\nrequired: yes\n---\n", "file")
    assert found == {"a": ["0211", "NO", 0, 0.5, 16, 211, True, "0A001"], "required": True}
    assert read_manifests(b"defaultMode: 0440", "file") == [{"defaultMode": 0o440}]


def test_a_second_document_is_not_ignored():
    with pytest.raises(MalformedError, match="several documents"):
        load_document(b"a: 1\n---\na: 2", "file")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_every_way_to_save_utf8_is_read(encoding, end):
    def saved(text):
        return text.replace("\n", end).encode(encoding)

    assert parse_toml(saved('# x\na = "Zoë"\n'), "file").rest() == {"a": "Zoë"}
    assert load_document(saved("# x\na: Zoë\n"), "file") == {"a": "Zoë"}
    assert load_document(saved('{\n\t"a": "\\ud83d\\ude00"\n}'), "file") == {"a": "😀"}
    assert parse_pipeline(saved('name = "t"\ncolumns.a.do = "keep"\n')).name == "t"


@pytest.mark.parametrize("load", [parse_toml, load_document])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_another_encoding_is_refused_with_the_remedy(load, encoding):
    with pytest.raises(MalformedError, match=r"is not UTF-8.*UTF-16.*Save the file as UTF-8"):
        load("a: 1".encode(encoding), "file")


@pytest.mark.parametrize(
    ("data", "advice"),
    [
        ('\na = "Zoë"'.encode("cp1252"), "line 2.*Save the file as UTF-8"),
        ("a\u00a0= 1".encode(), "no-break space"),
        ("a = “x”".encode(), "left double quotation mark"),
        (rb'a = "C:\Users"', "single quotes"),
        (b"a = " + b"[" * 5000, "not valid TOML"),
    ],
)
def test_a_mistake_in_toml_is_named(data, advice):
    with pytest.raises(MalformedError, match=advice):
        parse_toml(data, "file")


def test_an_unknown_member_is_refused_with_the_valid_ones():
    with pytest.raises(MalformedError, match="Did you mean 'keep_last'") as caught:
        parse_pipeline(b'name = "t"\ncolumns.a = {do = "mask", keeplast = 2}')
    assert (caught.value.expected, caught.value.actual) == ("only character, do, keep_first, keep_last", "keeplast")
    with pytest.raises(MalformedError, match=r"'name' is missing.*'Name'"):
        parse_pipeline(b'Name = "t"')
