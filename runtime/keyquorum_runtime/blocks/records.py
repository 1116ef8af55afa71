"""The records in a coordinator's object store (docs/spec/records.md).

A record has the rows of one thing, such as a job or a data set. Nothing here is verified: whoever can write to the
store can write a record, so its reader checks the signed documents in it.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from keyquorum_core.errors import MalformedError, Reason

PREFIX: Final = "records"
MAX_RECORD: Final = 256 << 20
"""In bytes. A job's telemetry and live log can have 64 MiB each."""
_FORMAT: Final = 1
PER_FOLDER: Final = 1000
_PATH: Final = re.compile(rf"{PREFIX}/[0-9]+/([1-9][0-9]{{0,14}})\.([a-z-]{{1,16}})\.([0-9A-Za-z_.-]{{1,64}})")
_NUMBERS_PER_SECOND: Final = 100_000
"""Far more records than a coordinator can write, so no generation reaches the numbers of a later one."""
_LAST_GENERATION: Final = 9 * 10**14
"""A path has at most 15 digits, however wrong a clock is."""
_LARGEST_INTEGER: Final = 2**63 - 1

Value: TypeAlias = bool | int | str | bytes | None
Row: TypeAlias = dict[str, Value]


class RecordName(NamedTuple):
    """Names sort in the order in which records count: by generation, and then in the order of writing."""

    number: int
    kind: str
    id: str

    @property
    def path(self) -> str:
        return f"{PREFIX}/{folder_of(self.number)}/{self.number}.{self.kind}.{self.id}"

    @staticmethod
    def of(path: str) -> RecordName | None:
        """None if no record has this path."""
        parts = _PATH.fullmatch(path)
        if parts is None:
            return None
        name = RecordName(int(parts[1]), parts[2], parts[3])
        return name if name.path == path else None


def folder_of(number: int) -> int:
    """The folder of the record with this number."""
    return number // PER_FOLDER


def generation_at(now: float) -> int:
    """The number after which the records of a generation begin, if it starts at this unix time."""
    return min(int(now * _NUMBERS_PER_SECOND), _LAST_GENERATION)


@dataclass(frozen=True, slots=True)
class StoreRecord:
    """``tables`` has the rows by the name of their table. Without any, the thing was deleted."""

    cluster_id: str
    """Empty if the roster had no minimum cluster version."""
    tables: Mapping[str, Sequence[Row]] = field(repr=False)

    def encode(self) -> bytes:
        tables = {name: [encode_row(row) for row in rows] for name, rows in self.tables.items()}
        members = {"format": _FORMAT, "cluster_id": self.cluster_id, "tables": tables}
        return json.dumps(members, separators=(",", ":")).encode()

    @staticmethod
    def parse(data: bytes) -> StoreRecord:
        """Raises :class:`MalformedError`."""
        if len(data) > MAX_RECORD:
            raise MalformedError(Reason.TOO_LARGE, "the record is too large", expected=f"at most {MAX_RECORD} bytes")
        try:
            members = json.loads(data)
        except (ValueError, RecursionError):
            raise _malformed("it is cut, or no JSON") from None
        match members:
            case {"format": int(number)} if number != _FORMAT:
                raise MalformedError(Reason.UNSUPPORTED, "a later release has written this record", expected="format 1")
            case {"format": 1, "cluster_id": str(cluster_id), "tables": dict(tables)}:
                if all(isinstance(rows, list) and rows for rows in tables.values()):
                    return StoreRecord(cluster_id, {name: list(map(decode_row, rows)) for name, rows in tables.items()})
        raise _malformed("it lacks a field")


def encode_row(row: Mapping[str, Value]) -> dict[str, object]:
    """A row as JSON values."""
    return {
        column: {"base64": base64.b64encode(value).decode()} if isinstance(value, bytes) else value
        for column, value in row.items()
    }


def decode_row(members: object) -> Row:
    """The inverse of :func:`encode_row`. Raises :class:`MalformedError`."""
    if not isinstance(members, dict):
        raise _malformed("a row is no object")
    return {column: _decode_value(value) for column, value in members.items()}


def _decode_value(value: object) -> Value:
    match value:
        case None:
            return None
        case int() if abs(value) <= _LARGEST_INTEGER:
            return value
        case str():
            return value
        case {"base64": str(text)}:
            try:
                return base64.b64decode(text, validate=True)
            except (binascii.Error, ValueError):
                raise _malformed("a value is no base64") from None
    raise _malformed("a value has an unknown type")


def _malformed(why: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"the record is damaged: {why}")
