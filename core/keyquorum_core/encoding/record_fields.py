"""Declares the members of JSON records. One declaration is used to check, read and write a member.

A record is a frozen dataclass. The annotation of each member has its :class:`FieldKind`::

    @dataclass(frozen=True, slots=True)
    class Opening(JsonRecord):
        NAME: ClassVar[str] = "opening"

        job_id: JobId
        bundle_size: Annotated[int, integer(1)]

The constructor calls :func:`check_members`, and then checks how the members fit together. A field that is not a member,
such as a cache, has no kind and ``compare=False``.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from functools import cache
from typing import Annotated, Any, ClassVar, Final, Self, TypeAlias, get_type_hints

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import CLUSTER, CUSTODIAN_ID, JOB_ID, KEY_ID, MAX_INTEGER, SHA256_HEX, describe
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason

_OMITTED: Final = object()


def _same(value: object) -> object:
    return value


@dataclass(frozen=True, slots=True)
class FieldKind:
    """The kind of a member. ``fits`` checks a value in a record, and ``words`` describe the values that fit.

    ``read`` takes the value from a JSON object, and ``write`` converts it to JSON. Both are needed only if the value in
    the record is not the JSON value.
    """

    words: str
    fits: Callable[[Any], bool]
    read: Callable[[Fields, str], Any] = Fields.raw
    write: Callable[[Any], Any] = _same
    name: str = ""
    """See :func:`named`."""
    is_inline: bool = False
    """Whether the value is several members of the JSON object. ``write`` then returns them as a dictionary."""
    bounds: tuple[int, int] | None = None
    """The smallest and the largest value of an integer, for the manual."""


def text(pattern: str | re.Pattern[str]) -> FieldKind:
    """A text that ``pattern`` matches as a whole."""
    words = pattern if isinstance(pattern, str) else describe(pattern)
    match = None if isinstance(pattern, str) else pattern.fullmatch

    def fits(value: object) -> bool:
        nonlocal match
        if match is None:  # a command uses few of the kinds that it imports
            match = re.compile(words, re.ASCII).fullmatch
        return isinstance(value, str) and match(value) is not None

    return FieldKind(words, fits)


def string(most: int = 256, least: int = 1) -> FieldKind:
    """Any text of ``least`` … ``most`` characters that has no control characters except line feeds."""
    words = f"{least}…{most} characters without control characters"
    return replace(text(rf"[^\x00-\x09\x0b-\x1f]{{{least},{most}}}"), words=words)


def one_of(words: Collection[str]) -> FieldKind:
    """One of these texts."""
    return FieldKind(", ".join(sorted(words)), lambda value: isinstance(value, str) and value in words)


def enum(choices: type[StrEnum]) -> FieldKind:
    """A member of an enumeration. It is a text in JSON."""
    word = one_of(frozenset(choices))
    read = when_read(word).read
    return replace(word, read=lambda members, name: choices(read(members, name)), write=str)


def integer(minimum: int = 0, maximum: int = MAX_INTEGER) -> FieldKind:
    return FieldKind(
        f"integer in {minimum}…{maximum}",
        lambda value: isinstance(value, int) and not isinstance(value, bool) and minimum <= value <= maximum,
        bounds=(minimum, maximum),
    )


def _tuple(members: Fields, name: str) -> object:
    value = members.raw(name)
    return tuple(value) if isinstance(value, list) else value


def texts(each: FieldKind, most: int, least: int = 0, *, in_order: bool = True) -> FieldKind:
    """A tuple of ``least`` … ``most`` different texts of the kind ``each``. They must be sorted if ``in_order``."""

    def fits(value: object) -> bool:
        if not isinstance(value, tuple) or not least <= len(value) <= most or not all(map(each.fits, value)):
            return False
        return list(value) == sorted(set(value)) if in_order else len(value) == len(set(value))

    order = "sorted, each once" if in_order else "each once"
    return FieldKind(f"{least}…{most} of {each.words}, {order}", fits, _tuple, list)


def sequence(each: FieldKind, most: int, least: int = 0, *, unique: bool = False) -> FieldKind:
    """A tuple of ``least`` … ``most`` values of the kind ``each``, in any order. They must differ if ``unique``."""

    def fits(value: object) -> bool:
        if not isinstance(value, tuple | list) or not least <= len(value) <= most or not all(map(each.fits, value)):
            return False
        return not unique or len(value) == len(set(value))

    return FieldKind(
        f"{least}…{most} of {each.words}{', each once' if unique else ''}",
        fits,
        lambda members, name: tuple(members.list(name, max_items=most, min_items=least)),
        list,
    )


def table(names: FieldKind, values: FieldKind, most: int) -> FieldKind:
    """A dictionary with at most ``most`` entries."""

    def fits(value: object) -> bool:
        if not isinstance(value, dict) or len(value) > most:
            return False
        return all(map(names.fits, value)) and all(map(values.fits, value.values()))

    return FieldKind(f"at most {most} {names.words}, with {values.words}", fits)


def binary(most: int, least: int = 1) -> FieldKind:
    """``least`` … ``most`` bytes. They are base64 in JSON."""
    return FieldKind(
        f"{least}…{most} bytes",
        lambda value: isinstance(value, bytes) and least <= len(value) <= most,
        read=lambda members, name: members.base64(name, max_bytes=most, min_bytes=least),
        write=lambda value: base64.b64encode(value).decode(),
    )


def hexes(size: int, most: int) -> FieldKind:
    """A tuple of at most ``most`` values of ``size`` bytes each. They are lower-case hex in JSON."""
    return replace(
        sequence(binary(size, size), most),
        read=lambda members, name: members.hexes(name, size, max_items=most),
        write=lambda values: [value.hex() for value in values],
    )


def nested(record: type) -> FieldKind:
    """Another record. It is an object in JSON."""
    return FieldKind(
        record.__name__,
        lambda value: isinstance(value, record),
        lambda members, name: read_members(record, members.object(name)),
        write_members,
    )


def inline(record: type) -> FieldKind:
    """Another record, whose members are in the same JSON object as those of this record."""
    return replace(nested(record), read=lambda members, _: take_members(record, members), is_inline=True)


def records(record: type, most: int, least: int = 0) -> FieldKind:
    """A tuple of ``least`` … ``most`` other records. It is a list of objects in JSON."""
    return replace(
        sequence(nested(record), most, least),
        read=lambda members, name: tuple(
            read_members(record, each) for each in members.objects(name, max_items=most, min_items=least)
        ),
        write=lambda values: [write_members(each) for each in values],
    )


def named(name: str, kind: FieldKind) -> FieldKind:
    """A member whose name in JSON differs from the attribute's. ``a.b`` is the member ``b`` of the object ``a``."""
    return replace(kind, name=name)


def optional(kind: FieldKind, absent: object = None) -> FieldKind:
    """A member that is not written if its value is ``absent``. In JSON, it must be missing or fit ``kind``."""
    read = when_read(kind).read
    return replace(
        kind,
        fits=lambda value: value == absent or kind.fits(value),
        read=lambda members, name: read(members, name) if name in members else absent,
        write=lambda value: _OMITTED if value == absent else kind.write(value),
    )


def when_read(kind: FieldKind) -> FieldKind:
    """A member that must fit ``kind`` when it is read, but that :func:`check_members` does not check.

    Use it if the constructor checks the value itself, with a reason code or a message of its own.
    """

    def read(members: Fields, name: str) -> object:
        value = kind.read(members, name)
        if not kind.fits(value):
            raise _bad_member(members.what, name, kind, value)
        return value

    return replace(kind, fits=lambda _: True, read=read)


def _bad_member(
    what: str, name: str, kind: FieldKind, value: object, reason: Reason = Reason.MALFORMED
) -> MalformedError:
    return MalformedError(reason, f"{what}: bad field {name!r}", expected=kind.words, actual=ascii(value)[:80])


_BOOL: Final = FieldKind("true or false", lambda value: isinstance(value, bool))
TRUE: Final = FieldKind("true", lambda value: value is True)
"""For an optional member that is missing instead of false."""

Bool: TypeAlias = Annotated[bool, _BOOL]
Cluster: TypeAlias = Annotated[str, text(CLUSTER)]
Count: TypeAlias = Annotated[int, integer()]
CustodianId: TypeAlias = Annotated[str, text(CUSTODIAN_ID)]
JobId: TypeAlias = Annotated[str, text(JOB_ID)]
KeyId: TypeAlias = Annotated[str, text(KEY_ID)]
Sha256: TypeAlias = Annotated[str, text(SHA256_HEX)]
"""A digest in lower-case hex."""
Time: TypeAlias = Annotated[int, integer()]
"""Unix seconds."""

_Member: TypeAlias = tuple[str, str, str, FieldKind]
"""A member's attribute, the JSON object that contains it (empty for the record's own), its name, and its kind."""


def _declared(record: type) -> tuple[_Member, ...]:
    hints, members = get_type_hints(record, include_extras=True), []
    for field in fields(record):
        if field.compare or hasattr(hints[field.name], "__metadata__"):
            kind = hints[field.name].__metadata__[0]
            parent, _, name = (kind.name or field.name).rpartition(".")
            members.append((field.name, parent, name, kind))
    return tuple(members)


_members: Callable[[type], tuple[_Member, ...]] = cache(_declared)


def check_members(record: object, what: str, reason: Reason = Reason.MALFORMED) -> None:
    """Raises :class:`MalformedError` (``reason``) unless each value fits its kind. ``what`` names the record."""
    for attribute, _, _, kind in _members(type(record)):
        if not kind.fits(getattr(record, attribute)):
            raise _bad_member(what, attribute, kind, getattr(record, attribute), reason)


def _values(record: type, members: Fields) -> dict[str, Any]:
    values = {}
    parents: dict[str, Fields] = {}
    for attribute, parent, name, kind in _members(record):
        if parent and parent not in parents:
            parents[parent] = members.object(parent)
        values[attribute] = kind.read(parents[parent] if parent else members, name)
    for each in parents.values():
        each.done()
    return values


def read_members[Record](record: type[Record], members: Fields) -> Record:
    """Makes a record from a JSON object with exactly its members. Raises :class:`MalformedError`."""
    values = _values(record, members)
    members.done()
    return record(**values)


def take_members[Record](record: type[Record], members: Fields) -> Record:
    """Like :func:`read_members`, but other members of the JSON object remain unread. The caller must refuse them."""
    return record(**_values(record, members))


def write_members(record: object) -> dict[str, Any]:
    """The members as JSON values."""
    written: dict[str, Any] = {}
    for attribute, parent, name, kind in _members(type(record)):
        value = getattr(record, attribute)
        if kind.write is not _same:
            value = kind.write(value)
        if kind.is_inline:
            written.update(value)
        elif value is not _OMITTED:
            (written.setdefault(parent, {}) if parent else written)[name] = value
    return written


def read_given[Record](record: type[Record], members: Fields) -> Record:
    """Makes a record whose members all have defaults. Other members of the JSON object remain unread."""
    return record(**{key: kind.read(members, name) for key, _, name, kind in _members(record) if name in members})


def write_given(record: object) -> dict[str, object]:
    """The members that differ from their defaults, as JSON values."""
    defaults = _defaults(type(record))
    return {
        name: kind.write(value)
        for attribute, _, name, kind in _members(type(record))
        if (value := getattr(record, attribute)) != getattr(defaults, attribute)
    }


_defaults: Callable[[type], object] = cache(lambda record: record())


@dataclass(frozen=True, slots=True)
class JsonRecord:
    """Base class of records that are written as canonical JSON. Raises :class:`MalformedError` for invalid values."""

    NAME: ClassVar[str]
    """The record's name in errors."""
    MAX_BYTES: ClassVar[int] = 4096
    """The largest size of a payload."""

    def __post_init__(self) -> None:
        check_members(self, self.NAME)

    def payload(self) -> bytes:
        """RFC 8785 JSON. A record that writes other bytes needs its own :meth:`parse` too."""
        return jcs.dumps(write_members(self))

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Strict inverse of :meth:`payload`. Does not verify signatures. Raises :class:`MalformedError`."""
        record = read_members(cls, Fields(loads(data, cls.NAME, max_bytes=cls.MAX_BYTES), cls.NAME))
        if not jcs.is_encoding(data, write_members(record)):
            raise MalformedError(Reason.MALFORMED, f"the {cls.NAME} is not canonical", expected="RFC 8785 JSON")
        return record
