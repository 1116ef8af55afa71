"""Joins several values into one byte string, for hashing and key derivation (docs/spec/derivation.md).

``transcript(label, p1, …, pk)`` = u16be(len label) ‖ label ‖ for each part: u64be(len part) ‖ part.
The encoding is unambiguous: two different lists of values never give the same bytes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator


def u64be(value: int) -> bytes:
    """``value`` as 8 bytes, big-endian. Raises :class:`OverflowError` outside 0 … 2⁶⁴-1."""
    return value.to_bytes(8, "big")


def transcript(label: str, *parts: bytes) -> bytes:
    """Join a label (UTF-8, less than 64 KiB) and any number of parts, each after its length."""
    name = label.encode()
    out = [len(name).to_bytes(2, "big"), name]
    for part in parts:
        out += len(part).to_bytes(8, "big"), part
    return b"".join(out)


def H(label: str, *parts: bytes) -> bytes:
    """The SHA-256 digest of :func:`transcript`: 32 bytes."""
    return hashlib.sha256(transcript(label, *parts)).digest()


def H_each(label: str, first: bytes, rest: Iterable[tuple[bytes, ...]]) -> Iterator[bytes]:
    """``H(label, first, *parts)`` for each tuple of parts in ``rest``. The common beginning is hashed only once."""
    begun = hashlib.sha256(transcript(label, first))
    for parts in rest:
        one = begun.copy()
        for part in parts:
            one.update(len(part).to_bytes(8, "big") + part)
        yield one.digest()
