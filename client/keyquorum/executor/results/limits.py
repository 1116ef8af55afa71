"""Keeps a small hostile value from filling the caller's memory."""

from __future__ import annotations

import pickle
import pickletools
import re
import sys
from collections import deque
from typing import Any, Final

from keyquorum_core.errors import Reason, RefusedError

_FREE_BYTES: Final = 1 << 30
_GROWTH: Final = 32
"""A byte of an honest pickle can become a pointer, which a few nested forms each copy once."""
_POINTER_BYTES: Final = 8
_STOP: Final = ord(pickle.STOP)
_FRAME: Final = ord(pickle.FRAME)
_LENGTH_BYTES: Final = {_FRAME: 8} | {
    ord(opcode.code): 8 if opcode.arg.n == pickletools.TAKEN_FROM_ARGUMENT8U else 4
    for opcode in pickletools.opcodes
    if opcode.arg is not None and opcode.arg.n < pickletools.TAKEN_FROM_ARGUMENT1
}
"""For each opcode with a long argument, the size of the number that states the argument's length."""


def _short_opcodes() -> re.Pattern[bytes]:
    """Matches a run of opcodes with short arguments. A loop in Python would take far longer than the unpickler."""
    codes: dict[int, bytes] = {}
    for opcode in pickletools.opcodes:
        size = 0 if opcode.arg is None else opcode.arg.n
        if opcode.name not in ("STOP", "FRAME", "LONG_BINPUT"):
            codes[size] = codes.get(size, b"") + b"\\x%02x" % ord(opcode.code)
    fixed = [b"[%b].{%d}" % (names, size) for size, names in sorted(codes.items()) if size >= 0]
    counted = b"|".join(b"\\x%02x.{%d}" % (size, size) for size in range(256))
    return re.compile(b"(?s)(?:%b|[%b](?:%b))*+" % (b"|".join(fixed), codes[pickletools.TAKEN_FROM_ARGUMENT1], counted))


_SHORT_OPCODES: Final = _short_opcodes()


def check_opcodes(data: bytes | memoryview) -> None:
    """Raises :class:`ValueError` for a length beyond the pickle's end, and for opcodes that no writer uses.

    The unpickler would allocate any length, and a table as large as any index of ``PUT`` or ``LONG_BINPUT``. It drops
    the rest of a frame that ends inside an opcode or has another frame in it, and would then see other opcodes."""
    position, frame_end = 0, 0
    while True:
        end = frame_end if position < frame_end else len(data)
        run = _SHORT_OPCODES.match(data, position, end)
        if run is None or run.end() == len(data):
            break
        if (position := run.end()) == end:
            continue
        opcode = data[position]
        if opcode == _STOP:
            return
        if opcode not in _LENGTH_BYTES or (opcode == _FRAME and position < frame_end):
            break
        start = position + 1 + _LENGTH_BYTES[opcode]
        after = start + int.from_bytes(data[position + 1 : start], "little")
        if after > end:
            break
        position, frame_end = (start, after) if opcode == _FRAME else (after, frame_end)
    raise ValueError("this is no pickle of a value")


class CopyBudget:
    """Counts what the reader copies. A pickle can name one large part many times, or a long range by its ends."""

    def __init__(self, received_bytes: int) -> None:
        self._limit = _FREE_BYTES + _GROWTH * received_bytes
        self._spent = 0

    def spend_on(self, parts: tuple[Any, ...], form: str = "") -> tuple[Any, ...]:
        """Returns ``parts``. Raises :class:`RefusedError` if a value made of them could exceed the budget."""
        self._spent += sum(map(_size, parts))
        if form == "sparse" and parts[0][:3] in ("csr", "csc"):  # these have an entry for each row or column
            self._spent += _POINTER_BYTES * abs(int.__index__(parts[1][parts[0][:3] == "csc"]))
        if self._spent > self._limit:
            raise RefusedError(
                Reason.TOO_LARGE,
                "the function's return value would need far more memory than its size",
                expected=f"at most {self._limit} bytes",
                next_step="Return it in parts, and a sparse array in the format COO.",
            )
        return parts


def _size(part: Any) -> int:
    if type(part) in (bytes, bytearray, memoryview, str):
        return len(part)
    if type(part) in (list, tuple, dict, set, frozenset, deque, range):
        return _POINTER_BYTES * len(part)
    # Elements without a size and a range index need no memory, until a library makes a mask or a column for them.
    if issubclass(type(part), getattr(sys.modules.get("numpy"), "ndarray", ())):
        return int(max(part.size, part.nbytes))
    return len(part) if issubclass(type(part), getattr(sys.modules.get("pandas"), "Index", ())) else 0
