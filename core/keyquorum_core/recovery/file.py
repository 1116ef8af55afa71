"""The file that carries a request for recovery or an answer: a first line, a head, and one block for each item."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, TypeAlias

from keyquorum_core.errors import MalformedError, Reason

MAX_FILE: Final = 256 << 20
MAX_ITEMS: Final = 50_000
Role: TypeAlias = Literal["request", "answer"]


def _first_line(role: Role) -> bytes:
    return f"keyquorum-recovery-v1 {role}\n".encode()


def pack(role: Role, head: bytes, blocks: Iterable[bytes]) -> bytes:
    """Raises :class:`MalformedError` (``TOO_LARGE``)."""
    out = bytearray(_first_line(role) + _block(head))
    for block in blocks:
        out += _block(block)
        _require_small(len(out))
    return bytes(out)


def unpack(role: Role, data: bytes) -> tuple[bytes, list[bytes]]:
    """The head and the other blocks. Raises :class:`MalformedError`."""
    _require_small(len(data))
    first_line = _first_line(role)
    if not data.startswith(first_line):
        raise MalformedError(Reason.MALFORMED, f"this is no {role} of a recovery", expected=first_line.decode().strip())
    blocks: list[bytes] = []
    end = len(first_line)
    while end < len(data) or not blocks:
        require_few(len(blocks))
        start = end + 4
        end = start + int.from_bytes(data[end:start], "big")
        if end > len(data):
            raise MalformedError(Reason.MALFORMED, f"the {role} is cut short", next_step="Copy the file again.")
        blocks.append(data[start:end])
    return blocks[0], blocks[1:]


def require_few(items: int) -> None:
    """Raises :class:`MalformedError` (``TOO_LARGE``) if one request cannot have so many items."""
    if items > MAX_ITEMS:
        raise _too_large(f"at most {MAX_ITEMS} items")


def _require_small(size: int) -> None:
    if size > MAX_FILE:
        raise _too_large(f"at most {MAX_FILE} bytes")


def _too_large(expected: str) -> MalformedError:
    step = "Divide the data among several requests."
    return MalformedError(Reason.TOO_LARGE, "the recovery is too large", expected=expected, next_step=step)


def _block(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data
