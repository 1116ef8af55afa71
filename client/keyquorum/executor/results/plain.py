"""The fast path: Python's own unpickler reads a large value of built-in types, if its opcodes show that this is safe.

That unpickler allocates any length that a pickle states, and it crashes while it hashes a deeply nested tuple.
"""

from __future__ import annotations

import functools
import pickle
import re
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final

from keyquorum.executor.results.limits import GROWTH

_COUNTED: Final = b"(?:%b)" % b"|".join(b"\\x%02x.{%d}" % (size, size) for size in range(256))
_LITERAL: Final = rb"(?:G.{8}|K.|M..|J....|[N\x88\x89]|\x8c%b\x94)" % _COUNTED
"""A number, None, a Boolean, or a short string with its entry in the memo."""
_OF_LISTS: Final = rb"[\x94\]()ae]|h.|j....|[\x8aC]%b" % _COUNTED
_WITHOUT_KEYS: Final = rb"(?:%b|[\x85-\x87t]|%b)*+" % (_LITERAL, _OF_LISTS)
_WITH_KEYS: Final = (
    rb"(?:[}su\x8f\x90]|\((?:L{1,16}+t)?|L(?:\x85|L(?:[\x85\x86]|L++[\x85-\x87]?)?)?|%b|[\x85-\x87t]\x94(?=\.))*+"
)
"""With dictionaries and sets, a tuple either has only literals (L), or is the whole value."""
_LONG_ARGUMENTS: Final = (pickle.BINUNICODE[0], pickle.BINBYTES[0])


@functools.cache
def _pattern(name: str) -> re.Pattern[bytes]:
    patterns = {
        "literals": b"%b{8,}+e" % _LITERAL,
        "without keys": _WITHOUT_KEYS,
        "with keys": _WITH_KEYS.replace(b"L", _LITERAL).replace(b"%b", _OF_LISTS),
    }
    return re.compile(patterns[name], re.DOTALL)


def read_literals(data: bytes | memoryview, position: int) -> tuple[list[Any], int] | None:
    """The elements that the opcodes at ``position`` append to a list, and their end, if all of them are literals."""
    run = _pattern("literals").match(data, position)
    return run and (pickle.loads(b"](%b." % run[0]), run.end())  # noqa: S301


def read_plain(data: bytes | memoryview) -> tuple[Any] | None:
    """A tuple with the value, or None if the general reader must decide."""
    opcodes = _without_frames(data)
    if not (_consists_of("without keys", opcodes) or _consists_of("with keys", opcodes)):
        return None
    value = pickle.loads(opcodes)  # noqa: S301
    room = GROWTH * len(data)

    def count(piece: bytes) -> None:
        nonlocal room
        if (room := room - len(piece)) < 0:
            raise ValueError("the value repeats its parts too often")

    # Without a memo, a pickler visits each shared part as often as `repr` would, and it refuses cycles.
    pickler = pickle.Pickler(SimpleNamespace(write=count))
    pickler.fast = True
    with suppress(ValueError, RecursionError):
        pickler.dump(value)
        return (value,)
    return None


def _without_frames(data: bytes | memoryview) -> bytes:
    """Empty if a large string lies between the frames."""
    pieces, position = [], 2  # after the protocol's number
    while data[position : position + 1] == pickle.FRAME:
        start = position + 9
        position = start + int.from_bytes(data[position + 1 : start], "little")
        pieces.append(data[start:position])
    return b"".join([*pieces, data[position:]]) if 0 <= len(data) - position < 4 else b""


def _consists_of(name: str, opcodes: bytes) -> bool:
    position = 0
    while (run := _pattern(name).match(opcodes, position)) and (position := run.end()) < len(opcodes) - 1:
        if opcodes[position] not in _LONG_ARGUMENTS:
            return False
        position += 5 + int.from_bytes(opcodes[position + 1 : position + 5], "little")
        if position >= len(opcodes):
            return False
    return opcodes[position:] == pickle.STOP
