"""Reads an Arrow IPC stream whose columns are all strings, without PyArrow.

A token mapping has this form, and ``keyquorum recover`` must read it on a client that has no extras. The stream is a
sequence of messages: a schema, then record batches. Each has FlatBuffers metadata, which locates the buffers in its
body. The numbers of the fields below are those of Arrow's ``Message.fbs`` and ``Schema.fbs``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from keyquorum_core.errors import MalformedError, Reason

Read = Callable[[int], bytes]

_CONTINUATION: Final = b"\xff\xff\xff\xff"
_SCHEMA: Final = 1
_RECORD_BATCH: Final = 3
_UTF8: Final = 5
_BUFFERS_OF_A_COLUMN: Final = 3
"""The validity bitmap, the offsets and the bytes of the strings."""
_PIECE_BYTES: Final = 1 << 20


def read_batches(read: Read, columns: Sequence[str]) -> Iterator[list[list[str]]]:
    """Yields the columns of each batch. Raises :class:`MalformedError` unless the stream has exactly these columns."""
    try:
        messages = _messages(read)
        first = next(messages, None)
        if first is None or first.kind != _SCHEMA or not _has_columns(first.header, columns):
            raise ValueError(f"the columns are not the strings {', '.join(columns)}")
        for message in messages:
            yield _columns(message, len(columns))
    except UnicodeDecodeError:  # its text would quote a value
        raise MalformedError(Reason.MALFORMED, "the Arrow stream contains a string that is not UTF-8") from None
    except (ValueError, struct.error) as error:
        raise MalformedError(Reason.MALFORMED, "the Arrow stream cannot be read", actual=error) from None


def _number(code: str, data: bytes, position: int) -> int:
    if position < 0:
        raise ValueError("an offset is negative")
    return int(struct.unpack_from(f"<{code}", data, position)[0])


@dataclass(frozen=True, slots=True)
class _Table:
    """A FlatBuffers table, which starts at ``position`` in ``data``."""

    data: bytes
    position: int

    @staticmethod
    def referenced_at(data: bytes, position: int) -> _Table:
        return _Table(data, position + _number("I", data, position))

    def locate(self, field: int) -> int | None:
        """Returns the position of a field, or None if the field has its default value."""
        vtable = self.position - _number("i", self.data, self.position)
        entry = 4 + 2 * field
        offset = _number("H", self.data, vtable + entry) if entry < _number("H", self.data, vtable) else 0
        return self.position + offset if offset else None

    def number(self, field: int, code: str) -> int:
        position = self.locate(field)
        return 0 if position is None else _number(code, self.data, position)

    def table(self, field: int) -> _Table:
        position = self.locate(field)
        if position is None:
            raise ValueError("a required field is missing")
        return _Table.referenced_at(self.data, position)

    def vector(self, field: int, item_bytes: int) -> range:
        """Returns the positions of a vector's items."""
        start = self.table(field).position + 4
        end = start + item_bytes * _number("I", self.data, start - 4)
        if end > len(self.data):
            raise ValueError("a vector is longer than its message")
        return range(start, end, item_bytes)

    def pairs(self, field: int) -> list[tuple[int, int]]:
        """Returns a vector of structs that have two 64-bit integers each."""
        return [struct.unpack_from("<QQ", self.data, position) for position in self.vector(field, 16)]


@dataclass(frozen=True, slots=True)
class _Message:
    kind: int
    header: _Table
    body: bytes


def _messages(read: Read) -> Iterator[_Message]:
    while True:
        prefix = _exactly(read, 8)
        if prefix[:4] != _CONTINUATION:
            raise ValueError("a message does not start with the continuation marker")
        size = _number("I", prefix, 4)
        if size == 0:
            return
        metadata = _Table.referenced_at(_exactly(read, size), 0)
        yield _Message(metadata.number(1, "B"), metadata.table(2), _exactly(read, metadata.number(3, "Q")))


def _exactly(read: Read, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        piece = read(min(size - len(data), _PIECE_BYTES))
        if not piece:
            raise ValueError("the stream is incomplete")
        data += piece
    return bytes(data)


def _has_columns(schema: _Table, columns: Sequence[str]) -> bool:
    positions = schema.vector(1, 4)
    if len(positions) != len(columns):
        return False
    for position, name in zip(positions, columns, strict=True):
        field = _Table.referenced_at(schema.data, position)
        letters = field.vector(0, 1)
        if schema.data[letters.start : letters.stop] != name.encode() or field.number(2, "B") != _UTF8:
            return False
    return True


def _columns(message: _Message, count: int) -> list[list[str]]:
    batch = message.header
    is_compressed = batch.locate(3) is not None
    if message.kind != _RECORD_BATCH or is_compressed:
        raise ValueError("a message is not an uncompressed record batch")
    rows = batch.number(0, "Q")
    buffers = batch.pairs(2)
    if batch.pairs(1) != [(rows, 0)] * count or len(buffers) != count * _BUFFERS_OF_A_COLUMN:
        raise ValueError("a batch has null values or other columns")
    parts = [message.body[start : start + size] for start, size in buffers]
    offsets, data = parts[1::_BUFFERS_OF_A_COLUMN], parts[2::_BUFFERS_OF_A_COLUMN]
    return [_strings(rows, *column) for column in zip(offsets, data, strict=True)]


def _strings(rows: int, offsets: bytes, data: bytes) -> list[str]:
    if rows == 0:
        return []
    bounds = struct.unpack_from(f"<{rows + 1}I", offsets)
    if bounds[-1] > len(data) or list(bounds) != sorted(bounds):
        raise ValueError("a string lies outside its buffer")
    return [data[start:end].decode() for start, end in pairwise(bounds)]
