"""Writes canonical JSON (RFC 8785): each value has exactly one encoding, which can be signed and hashed.

Almost all of keyquorum's documents have only ASCII member names and integers. For these, the encoder of the standard
library writes the same bytes and is ten times faster. A test compares the two. All other values go through the package
``rfc8785``.
"""

from __future__ import annotations

import json
from types import NoneType
from typing import Final

import rfc8785
from rfc8785 import CanonicalizationError

__all__ = ["CanonicalizationError", "dumps", "is_encoding"]

_MAX_INTEGER: Final = 2**53 - 1
_LEAVES: Final = frozenset({str, bool, NoneType})
_NAMES: Final = frozenset({str})
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, sort_keys=True, separators=(",", ":"))


def dumps(value: object) -> bytes:
    """Encode a JSON value as canonical bytes (UTF-8). Raises :class:`CanonicalizationError` if that is impossible."""
    if _is_plain(value):
        try:
            return _ENCODER.encode(value).encode()
        except UnicodeEncodeError:  # a lone surrogate: rfc8785 raises the documented error
            pass
    return bytes(rfc8785.dumps(value))  # type: ignore[arg-type]  # rfc8785 checks the types itself


def is_encoding(data: bytes, value: object) -> bool:
    """Whether ``dumps(value) == data``, for a value that was read from ``data`` and has only exact integers."""
    # Equal ASCII bytes show what `_is_plain` would search for.
    return (data.isascii() and _ENCODER.encode(value) == data.decode()) or dumps(value) == data


def _is_plain(value: object) -> bool:
    """Whether both encoders write the same bytes: all member names are ASCII, and all numbers are exact integers.

    RFC 8785 sorts names by UTF-16 code units and Python by code points. For ASCII, the order is the same.
    """
    kind = type(value)
    if kind in _LEAVES:
        return True
    if isinstance(value, int):
        return kind is int and -_MAX_INTEGER <= value <= _MAX_INTEGER
    if isinstance(value, list | tuple):
        return _LEAVES.issuperset(map(type, value)) or all(map(_is_plain, value))
    if isinstance(value, dict):
        if not (_NAMES.issuperset(map(type, value)) and "".join(value).isascii()):
            return False
        return all(map(_is_plain, [each for each in value.values() if type(each) is not str]))
    return False
