"""Records that declare their members: what they write, and what their readers and constructors refuse."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, Any, ClassVar

import pytest

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import (
    Bool,
    JsonRecord,
    KeyId,
    binary,
    check_members,
    enum,
    hexes,
    inline,
    integer,
    named,
    nested,
    one_of,
    optional,
    records,
    sequence,
    string,
    text,
    texts,
    when_read,
    write_members,
)
from keyquorum_core.errors import MalformedError, Reason

_LETTER = text("[a-z]")


@dataclass(frozen=True, slots=True)
class Sample(JsonRecord):
    NAME: ClassVar[str] = "sample"
    MAX_BYTES: ClassVar[int] = 200

    key_id: KeyId
    color: Annotated[str, one_of(("red", "green"))]
    count: Annotated[int, integer(1, 9)]
    data: Annotated[bytes, binary(4)]
    sorted: Annotated[tuple[str, ...], texts(_LETTER, 3)]
    any_order: Annotated[tuple[str, ...], texts(_LETTER, 3, 1, in_order=False)]
    last: Bool = False


SAMPLE = Sample("key-1", "red", 9, b"\x00\xff", ("a", "b"), ("b", "a"))
MEMBERS: dict[str, Any] = {
    "key_id": "key-1",
    "color": "red",
    "count": 9,
    "data": "AP8=",
    "sorted": ["a", "b"],
    "any_order": ["b", "a"],
    "last": False,
}


def test_a_record_is_written_as_canonical_json_and_read_again() -> None:
    assert SAMPLE.payload() == jcs.dumps(MEMBERS)
    assert Sample.parse(SAMPLE.payload()) == SAMPLE


@pytest.mark.parametrize(
    "change",
    [
        {"key_id": "Key 1"},
        {"key_id": 1},
        {"color": "blue"},
        {"color": ["red"]},
        {"count": 0},
        {"count": 10},
        {"count": True},
        {"data": ""},
        {"data": "AP9="},
        {"data": "AAAAAAA="},
        {"sorted": ["b", "a"]},
        {"sorted": ["a", "a"]},
        {"sorted": ["a", 1]},
        {"sorted": "ab"},
        {"any_order": []},
        {"any_order": ["b", "b"]},
        {"last": 0},
        {"unknown": 1},
    ],
    ids=str,
)
def test_a_reader_refuses_other_members(change: dict[str, Any]) -> None:
    with pytest.raises(MalformedError) as caught:
        Sample.parse(jcs.dumps({**MEMBERS, **change}))
    assert caught.value.reason is Reason.MALFORMED


@pytest.mark.parametrize("name", MEMBERS)
def test_a_reader_needs_every_member(name: str) -> None:
    with pytest.raises(MalformedError, match=name):
        Sample.parse(jcs.dumps({other: value for other, value in MEMBERS.items() if other != name}))


def test_a_reader_refuses_other_encodings_and_large_payloads() -> None:
    with pytest.raises(MalformedError, match="not canonical"):
        Sample.parse(SAMPLE.payload() + b"\n")
    with pytest.raises(MalformedError) as caught:
        Sample.parse(SAMPLE.payload() + b" " * 200)
    assert caught.value.reason is Reason.TOO_LARGE


@pytest.mark.parametrize("change", [{"count": 0}, {"data": b"12345"}, {"sorted": ("b", "a")}, {"last": 1}], ids=str)
def test_a_constructor_refuses_values_that_do_not_fit(change: dict[str, Any]) -> None:
    with pytest.raises(MalformedError, match=next(iter(change))):
        replace(SAMPLE, **change)


class Size(StrEnum):
    SMALL = "small"


@dataclass(frozen=True, slots=True)
class Inner:
    n: Annotated[int, integer(1, 9)]

    def __post_init__(self) -> None:
        check_members(self, "inner")


@dataclass(frozen=True, slots=True)
class Outer(JsonRecord):
    NAME: ClassVar[str] = "outer"

    size: Annotated[Size, enum(Size)]
    one: Annotated[Inner, nested(Inner)]
    many: Annotated[tuple[Inner, ...], records(Inner, 2, 1)]
    flat: Annotated[Inner, inline(Inner)]
    letters: Annotated[tuple[str, ...], sequence(_LETTER, 2, unique=True)]
    digests: Annotated[tuple[bytes, ...], hexes(2, 2)]
    note: Annotated[str, named("about.text", when_read(string(3)))]
    limit: Annotated[int | None, optional(integer())] = None
    cache: bytes = field(default=b"", compare=False)


OUTER = Outer(Size.SMALL, Inner(1), (Inner(2),), Inner(3), ("b", "a"), (b"\x00\xff",), "abc")
OUTER_MEMBERS: dict[str, Any] = {
    "size": "small",
    "one": {"n": 1},
    "many": [{"n": 2}],
    "n": 3,
    "letters": ["b", "a"],
    "digests": ["00ff"],
    "about": {"text": "abc"},
}


def test_records_in_records_are_written_and_read_again() -> None:
    assert write_members(OUTER) == OUTER_MEMBERS
    assert Outer.parse(OUTER.payload()) == OUTER
    assert Outer.parse(OUTER.payload()).size is Size.SMALL
    assert Outer.parse(jcs.dumps({**OUTER_MEMBERS, "limit": 0})).limit == 0


@pytest.mark.parametrize(
    "change",
    [
        {"size": "large"},
        {"size": ["small"]},
        {"one": {"n": 0}},
        {"one": {"n": 1, "m": 1}},
        {"many": []},
        {"many": [1]},
        {"many": [{"n": 1}] * 3},
        {"n": 0},
        {"letters": ["a", "a"]},
        {"letters": "ab"},
        {"letters": [[]]},
        {"digests": ["00FF"]},
        {"about": {"text": "abcd"}},
        {"about": {"text": "a\t"}},
        {"about": {"text": "a", "more": 1}},
        {"limit": None},
        {"cache": ""},
    ],
    ids=str,
)
def test_a_reader_refuses_other_members_in_records_in_records(change: dict[str, Any]) -> None:
    with pytest.raises(MalformedError) as caught:
        Outer.parse(jcs.dumps({**OUTER_MEMBERS, **change}))
    assert caught.value.reason is Reason.MALFORMED
    assert "canonical" not in caught.value.message


def test_a_constructor_does_not_check_a_member_that_is_checked_when_read() -> None:
    assert replace(OUTER, note="abcd").note == "abcd"
