"""Reads untrusted CBOR (RFC 8949) strictly: it limits the size, and accepts only what attestation documents need.

It accepts integers, byte and text strings, arrays, maps, tags, ``null``, ``true`` and ``false``. It refuses floats,
``undefined`` and other simple values. Each integer and length must be in its shortest form, and the keys of a map must
be distinct. This leaves few encodings of a value, and makes sure that other readers see the same value. Lengths must be
definite, but :func:`loads` can allow maps of indefinite length, because AWS's encoder writes them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from keyquorum_core.errors import MalformedError, Reason

_INDEFINITE = 31
_BREAK = 0xFF
_MAX_ITEMS = 4096


@dataclass(frozen=True, slots=True)
class Tagged:
    """A value with a tag."""

    tag: int
    value: Value


Value: TypeAlias = "int | bytes | str | bool | list[Value] | dict[int | bytes | str, Value] | Tagged | None"


def loads(data: bytes, what: str, *, max_bytes: int, max_depth: int, indefinite_maps: bool = False) -> Value:
    """Read exactly one data item. Bytes after it are refused. Raises :class:`MalformedError`.

    ``what`` names the structure in errors. ``max_depth`` limits how deeply arrays, maps and tags are nested.
    """
    if len(data) > max_bytes:
        raise MalformedError(
            Reason.MALFORMED, f"{what} is too large", expected=f"at most {max_bytes} bytes", actual=f"{len(data)} bytes"
        )
    reader = _Reader(data, what, indefinite_maps)
    value = reader.item(max_depth)
    if reader.at != len(data):
        raise reader.malformed("there are bytes after its end", f"{reader.at} bytes", f"{len(data)} bytes")
    return value


def item_size(data: bytes, what: str, *, max_depth: int) -> int:
    """The size of the first data item in bytes. Other bytes may follow it. Raises :class:`MalformedError`."""
    reader = _Reader(data, what, indefinite_maps=False)
    reader.item(max_depth)
    return reader.at


class _Reader:
    def __init__(self, data: bytes, what: str, indefinite_maps: bool) -> None:
        self.at = 0
        self._data = data
        self._what = what
        self._indefinite_maps = indefinite_maps
        self._items = 0

    def malformed(self, what: str, expected: str, actual: object) -> MalformedError:
        return MalformedError(Reason.MALFORMED, f"{self._what}: {what}", expected=expected, actual=actual)

    def item(self, depth: int) -> Value:
        self._items += 1
        if self._items > _MAX_ITEMS:
            raise self.malformed("it has too many items", f"at most {_MAX_ITEMS}", "more")
        initial = self._take(1)[0]
        major, information = initial >> 5, initial & 0x1F
        if major >= 4 and major != 7 and depth <= 0:
            raise self.malformed("it is nested too deeply", "fewer levels", "more")
        if major == 7:
            return self._simple(information)
        if major == 5 and information == _INDEFINITE and self._indefinite_maps:
            return self._map(None, depth)
        argument = self._argument(information)
        if major == 0:
            return argument
        if major == 1:
            return -1 - argument
        if major == 2:
            return self._take(argument)
        if major == 3:
            return self._text(argument)
        if major == 4:
            return [self.item(depth - 1) for _ in range(self._count(argument))]
        if major == 5:
            return self._map(self._count(argument), depth)
        return Tagged(argument, self.item(depth - 1))

    def _take(self, size: int) -> bytes:
        part = self._data[self.at : self.at + size]
        if len(part) != size:
            raise self.malformed(f"it is cut off after byte {self.at}", f"{size} more bytes", f"{len(part)}")
        self.at += size
        return part

    def _argument(self, information: int) -> int:
        if information < 24:
            return information
        if information > 27:
            raise self.malformed(f"bad length at byte {self.at - 1}", "a definite length", f"code {information}")
        size = 1 << (information - 24)
        argument = int.from_bytes(self._take(size), "big")
        if argument < (24 if size == 1 else 1 << (4 * size)):
            raise self.malformed(
                f"the integer before byte {self.at} is too long", "its shortest form", f"{argument} in {size} bytes"
            )
        return argument

    def _count(self, argument: int) -> int:
        if argument > len(self._data) - self.at:  # each item takes at least one byte
            raise self.malformed("it has fewer items than it says", f"at most {len(self._data) - self.at}", argument)
        return argument

    def _text(self, size: int) -> str:
        try:
            return self._take(size).decode("utf-8")
        except UnicodeDecodeError:
            raise self.malformed(f"bad text before byte {self.at}", "UTF-8", "another encoding") from None

    def _simple(self, information: int) -> Value:
        if information not in (20, 21, 22):
            raise self.malformed(
                f"bad value at byte {self.at - 1}", "null, true or false", f"simple value {information}"
            )
        return {20: False, 21: True, 22: None}[information]

    def _map(self, count: int | None, depth: int) -> Value:
        """Read ``count`` pairs, or all pairs until the break code if ``count`` is ``None``."""
        out: dict[int | bytes | str, Value] = {}
        read = 0
        while read != count:
            if count is None and self._data[self.at : self.at + 1] == bytes([_BREAK]):
                self.at += 1
                break
            key = self.item(depth - 1)
            if isinstance(key, bool) or not isinstance(key, int | bytes | str) or key in out:
                raise self.malformed(
                    "bad key in a map", "distinct integers or strings", "another type or a repeated key"
                )
            out[key] = self.item(depth - 1)
            read += 1
        return out
