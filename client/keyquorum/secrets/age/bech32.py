"""Bech32 of BIP 173 as age uses it: without the limit of 90 characters, which libraries enforce."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keyquorum_core.errors import MalformedError, Reason

_ALPHABET: Final = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATOR: Final = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_LONGEST: Final = 8192


def _remainder(prefix: str, digits: Iterable[int]) -> int:
    codes, state = prefix.encode(), 1
    for digit in (*(each >> 5 for each in codes), 0, *(each & 31 for each in codes), *digits):
        high, state = state >> 25, (state & 0x1FFFFFF) << 5 ^ digit
        for bit, term in enumerate(_GENERATOR):
            state ^= term if high >> bit & 1 else 0
    return state


def _digits(number: int, count: int) -> list[int]:
    return [number >> 5 * place & 31 for place in reversed(range(count))]


def encode(prefix: str, data: bytes) -> str:
    """In lower case, like ``prefix``."""
    count = -(-8 * len(data) // 5)
    digits = _digits(int.from_bytes(data, "big") << 5 * count - 8 * len(data), count)
    digits += _digits(_remainder(prefix, [*digits, *[0] * 6]) ^ 1, 6)
    return f"{prefix}1{''.join(_ALPHABET[each] for each in digits)}"


def decode(prefix: str, text: str) -> bytes:
    """Accepts what :func:`encode` writes, also in upper case. Raises :class:`MalformedError`."""
    body, number = text.lower()[len(prefix) + 1 : -6], 0
    if text.isascii() and len(text) <= _LONGEST and set(body) <= set(_ALPHABET):
        for each in body:
            number = number << 5 | _ALPHABET.index(each)
        data = (number >> 5 * len(body) % 8).to_bytes(5 * len(body) // 8, "big")
        if text in (written := encode(prefix, data), written.upper()):
            return data
    raise MalformedError(
        Reason.MALFORMED, "this text is incomplete or has a typing error", expected=f"{prefix}1…, in Bech32"
    )
