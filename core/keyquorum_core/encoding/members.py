"""Declares the members of JSON records. One declaration is used to check, read and write a member.

A record is a frozen dataclass. The annotation of each member has its :class:`Kind`::

    @dataclass(frozen=True, slots=True)
    class Opening(JsonRecord):
        NAME: ClassVar[str] = "opening"

        job_id: JobId
        bundle_size: Annotated[int, integer(1)]
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, fields
from functools import cache
from typing import Annotated, Any, ClassVar, Final, Self, TypeAlias, TypeVar, get_type_hints

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import CLUSTER, CUSTODIAN_ID, JOB_ID, KEY_ID, MAX_INTEGER, SHA256_HEX
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason

__all__ = [
    "Bool",
    "Cluster",
    "Count",
    "CustodianId",
    "JobId",
    "JsonRecord",
    "KeyId",
    "Kind",
    "Sha256",
    "Time",
    "binary",
    "check_members",
    "integer",
    "one_of",
    "read_given",
    "read_members",
    "table",
    "text",
    "texts",
    "write_given",
    "write_members",
]

_Record = TypeVar("_Record")


@dataclass(frozen=True, slots=True)
class Kind:
    """The kind of a member. ``fits`` checks a value in a record, and ``words`` describe the values that fit.

    ``read`` takes the value from a JSON object, and ``write`` converts it to JSON. Both are needed only if the value in
    the record is not the JSON value.
    """

    words: str
    fits: Callable[[Any], bool]
    read: Callable[[Fields, str], Any] = Fields.raw
    write: Callable[[Any], object] = lambda value: value


def text(pattern: str | re.Pattern[str]) -> Kind:
    """A text that ``pattern`` matches as a whole."""
    whole = re.compile(pattern, re.ASCII) if isinstance(pattern, str) else pattern
    return Kind(whole.pattern, lambda value: isinstance(value, str) and whole.fullmatch(value) is not None)


def one_of(words: Collection[str]) -> Kind:
    """One of these texts."""
    return Kind(", ".join(sorted(words)), lambda value: isinstance(value, str) and value in words)


def integer(minimum: int = 0, maximum: int = MAX_INTEGER) -> Kind:
    return Kind(
        f"integer in {minimum}…{maximum}",
        lambda value: isinstance(value, int) and not isinstance(value, bool) and minimum <= value <= maximum,
    )


def _tuple(members: Fields, name: str) -> object:
    value = members.raw(name)
    return tuple(value) if isinstance(value, list) else value


def texts(each: Kind, most: int, least: int = 0, *, in_order: bool = True) -> Kind:
    """A tuple of ``least`` … ``most`` different texts of the kind ``each``. They must be sorted if ``in_order``."""

    def fits(value: object) -> bool:
        if not isinstance(value, tuple) or not least <= len(value) <= most or not all(map(each.fits, value)):
            return False
        return list(value) == sorted(set(value)) if in_order else len(value) == len(set(value))

    order = "sorted, each once" if in_order else "each once"
    return Kind(f"{least}…{most} of {each.words}, {order}", fits, _tuple, list)


def table(names: Kind, values: Kind, most: int) -> Kind:
    """A dictionary with at most ``most`` entries."""

    def fits(value: object) -> bool:
        if not isinstance(value, dict) or len(value) > most:
            return False
        return all(map(names.fits, value)) and all(map(values.fits, value.values()))

    return Kind(f"at most {most} {names.words}, with {values.words}", fits)


def binary(most: int, least: int = 1) -> Kind:
    """``least`` … ``most`` bytes. They are base64 in JSON."""
    return Kind(
        f"{least}…{most} bytes",
        lambda value: isinstance(value, bytes) and least <= len(value) <= most,
        read=lambda members, name: members.base64(name, max_bytes=most, min_bytes=least),
        write=lambda value: base64.b64encode(value).decode(),
    )


_BOOL: Final = Kind("true or false", lambda value: isinstance(value, bool))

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

_known: dict[type, dict[str, Kind]] = {}


def _kinds(record: type) -> dict[str, Kind]:
    if record not in _known:
        hints = get_type_hints(record, include_extras=True)
        _known[record] = {field.name: hints[field.name].__metadata__[0] for field in fields(record)}
    return _known[record]


def check_members(record: object, what: str, reason: Reason = Reason.MALFORMED) -> None:
    """Raises :class:`MalformedError` (``reason``) unless each value fits its kind. ``what`` names the record."""
    for name, kind in _kinds(type(record)).items():
        value = getattr(record, name)
        if not kind.fits(value):
            raise MalformedError(reason, f"{what}: bad member {name!r}", expected=kind.words, actual=ascii(value)[:80])


def read_members(record: type[_Record], members: Fields) -> _Record:
    """Makes a record from a JSON object with exactly its members. Raises :class:`MalformedError`."""
    values = {name: kind.read(members, name) for name, kind in _kinds(record).items()}
    members.done()
    return record(**values)


def write_members(record: object) -> dict[str, object]:
    """The members as JSON values."""
    return {name: kind.write(getattr(record, name)) for name, kind in _kinds(type(record)).items()}


def read_given(record: type[_Record], members: Fields) -> _Record:
    """Makes a record whose members all have defaults. Other members of the JSON object remain unread."""
    return record(**{name: kind.read(members, name) for name, kind in _kinds(record).items() if name in members})


def write_given(record: object) -> dict[str, object]:
    """The members that differ from their defaults, as JSON values."""
    return {
        name: kind.write(value)
        for name, kind in _kinds(type(record)).items()
        if (value := getattr(record, name)) != getattr(_defaults(type(record)), name)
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
        """RFC 8785 JSON."""
        return jcs.dumps(write_members(self))

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Strict inverse of :meth:`payload`. Does not verify signatures. Raises :class:`MalformedError`."""
        record = read_members(cls, Fields(loads(data, cls.NAME, max_bytes=cls.MAX_BYTES), cls.NAME))
        if record.payload() != data:
            raise MalformedError(Reason.MALFORMED, f"the {cls.NAME} is not canonical", expected="RFC 8785 JSON")
        return record
