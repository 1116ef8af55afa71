"""Checks an Arrow IPC stream before PyArrow or Polars sees it, because both allocate whatever a stream states.

The numbers of the fields are those in Arrow's Message.fbs and Schema.fbs.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from keyquorum.executor.results.limits import GROWTH, exactly, needs_pickle
from keyquorum.executor.writer_libraries import ARROW_EXTENSIONS

_VERSION_5: Final = 4
_SCHEMA, _DICTIONARY, _BATCH = 1, 2, 3
_END: Final = b"\xff\xff\xff\xff\0\0\0\0"
_RUN_ENDS: Final = 22
_VIEWS: Final = (23, 24)
_BUFFER_COUNTS: Final = {
    **dict.fromkeys((1, _RUN_ENDS), 0),  # nulls
    **dict.fromkeys((13, 16), 1),  # structs, and lists of a fixed size
    **dict.fromkeys((2, 3, 6, 7, 8, 9, 10, 11, 12, 15, 17, 18, 21, *_VIEWS), 2),  # numbers, times, lists and maps
    **dict.fromkeys((4, 5, 19, 20), 3),  # strings and bytes
}
"""By the number of a type. Unions and list views are missing, because each level of them can repeat the next."""
_INTEGERS: Final = 2
_ROW_BYTES: Final = 4


class _Table(NamedTuple):
    """A table of FlatBuffers. A position beyond the message raises :class:`struct.error`."""

    data: memoryview
    position: int

    def place(self, field: int) -> int:
        """0 if the field is absent."""
        layout = self.position - self._read("<i", self.position)
        slot = 4 + 2 * field
        offset = self._read("<H", layout + slot) if slot < self._read("<H", layout) else 0
        return offset and self.position + offset

    def number(self, field: int, layout: str) -> int:
        return self._read(layout, place) if (place := self.place(field)) else 0

    def table(self, field: int) -> _Table:
        if not (place := self.place(field)):
            raise ValueError("a table is missing")
        return self.at(place)

    def at(self, place: int) -> _Table:
        return _Table(self.data, place + self._read("<I", place))

    def vector(self, field: int, item_bytes: int = 1) -> memoryview:
        start, count = self._extent(field)
        if start + count * item_bytes > len(self.data):
            raise ValueError("a vector is cut off")
        return self.data[start : start + count * item_bytes]

    def tables(self, field: int) -> Iterator[_Table]:
        start, count = self._extent(field)
        return map(self.at, range(start, start + 4 * count, 4))

    def _extent(self, field: int) -> tuple[int, int]:
        if not self.place(field):
            return 0, 0
        start = self.table(field).position
        return start + 4, self._read("<I", start)

    def _read(self, layout: str, position: int) -> int:
        if position < 0:
            raise ValueError("a position lies before its message")
        return int(struct.unpack_from(layout, self.data, position)[0])


class _Schema:
    def __init__(self, schema: _Table) -> None:
        if schema.number(0, "<h"):
            raise ValueError("the stream is big-endian")
        self._room = GROWTH * len(schema.data)
        self.dictionaries: dict[int, list[int]] = {}
        self.types = [kind for field in schema.tables(1) for kind in self._types_of(field)]
        """The type of each array in a batch."""
        self._check_metadata(schema.tables(2))

    def _types_of(self, field: _Table) -> list[int]:
        kind = field.number(2, "B")
        has_zone = kind == 10
        self._spend(field.vector(0), field.table(3).vector(1) if has_zone else b"")
        self._check_metadata(field.tables(6))
        inner = [inner for child in field.tables(5) for inner in self._types_of(child)]
        is_encoded = bool(field.place(4))
        if kind not in _BUFFER_COUNTS or (is_encoded and inner) or (kind == _RUN_ENDS and len(inner) != 2):
            raise needs_pickle("an Arrow union, list view or nested dictionary", "Cast it to a plain type.")
        if inner and kind not in (12, 13, 16, 17, 21, _RUN_ENDS):
            raise ValueError("a flat type has children")
        if not is_encoded:
            return [kind, *inner]
        if self.dictionaries.setdefault(field.table(4).number(0, "<q"), [kind]) != [kind]:
            raise ValueError("a dictionary has two types")
        return [_INTEGERS]

    def _check_metadata(self, pairs: Iterator[_Table]) -> None:
        for pair in pairs:
            key, value = pair.vector(0), pair.vector(1)
            self._spend(key, value)
            # Other extensions run their library's code. Some unpickle their metadata, or hold pointers.
            if bytes(key) == b"ARROW:extension:name" and (name := str(value, "utf-8")) not in ARROW_EXTENSIONS:
                raise needs_pickle(f"the Arrow extension {name}", "Return its storage instead.")

    def _spend(self, *texts: bytes | memoryview) -> None:
        """Fields can share their names and their children."""
        self._room -= 4 * GROWTH + sum(map(len, texts))
        if self._room < 0:
            raise ValueError("the schema repeats its parts")


def unpacked_bytes(content: object) -> int:
    """What the stream's arrays can need beyond its own size. Raises an error for a stream that is not safe to read."""
    messages = _messages(memoryview(exactly(bytes, content)))
    kind, header, _ = next(messages)
    if kind != _SCHEMA:
        raise ValueError("the stream has no schema")
    schema, total = _Schema(header), 0
    for kind, header, body in messages:
        if kind == _BATCH:
            total += _batch_bytes(header, body, schema.types)
        elif kind == _DICTIONARY and not header.number(2, "B"):  # each delta would copy the whole dictionary
            total += _batch_bytes(header.table(1), body, schema.dictionaries[header.number(0, "<q")])
        else:
            raise ValueError("no writer sends this message")
    return total


def _messages(stream: memoryview) -> Iterator[tuple[int, _Table, memoryview]]:
    while bytes(stream[:9]) != _END:
        marker, size = struct.unpack_from("<iI", stream)
        message = _Table(stream[8 : 8 + size], 0).at(0)
        end = 8 + size + message.number(3, "<Q")
        # Version 4 names its compression in the message's metadata.
        if marker != -1 or end > len(stream) or message.number(0, "<h") != _VERSION_5 or message.vector(4):
            raise ValueError("no writer sends this message")
        yield message.number(1, "B"), message.table(2), stream[8 + size : end]
        stream = stream[end:]


def _batch_bytes(batch: _Table, body: memoryview, types: list[int]) -> int:
    if batch.place(3):
        raise needs_pickle("a compressed Arrow stream", "Do not make the job's library compress its streams.")
    lengths = [length for length, _ in struct.iter_unpack("<QQ", batch.vector(1, 16))]
    extents = list(struct.iter_unpack("<QQ", batch.vector(2, 16)))
    end = 0
    for start, size in extents:
        if size and (start < end or start % 8 or (end := start + size) > len(body)):
            raise ValueError("buffers overlap, or lie outside their message")
    extra_buffers = struct.iter_unpack("<Q", batch.vector(4, 8))
    total, first = _ROW_BYTES * (batch.number(0, "<Q") + sum(lengths)), 0
    for kind, _ in zip(types, lengths, strict=True):
        if kind in _VIEWS:  # all views can name one long string. Each has 16 bytes, and begins with its length
            start, size = extents[first + 1]
            views = body[start : start + size // 16 * 16].cast("I")[::4].tobytes() if size >= 16 else b""
            total += sum(sum(views[place::4].strip(b"\0")) << 8 * place for place in (1, 2, 3))
            first += next(extra_buffers)[0]
        first += _BUFFER_COUNTS[kind]
    if first != len(extents):
        raise ValueError("the buffers do not fit the schema")
    return total
