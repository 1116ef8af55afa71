"""Remembers the last signatures that this process made and expects to get back, so that it need not verify them.

A signature counts only for exactly the key and message for which it was made. Any thread may call these functions.
"""

from __future__ import annotations

import hashlib
from typing import Final

__all__ = ["is_own", "remember"]

_KEPT: Final = 64
_made: Final[dict[bytes, tuple[bytes, bytes]]] = {}


def remember(public: bytes, message: bytes, signature: bytes) -> None:
    """Only the holder of the private key may call this, for a signature that it has just made."""
    _made[signature] = public, hashlib.sha256(message).digest()
    for oldest in list(_made)[:-_KEPT]:  # a copy, because another thread can change the entries meanwhile
        _made.pop(oldest, None)


def is_own(public: bytes, message: bytes, signature: bytes) -> bool:
    """Whether this process has recently signed this message with this key, and this was the signature."""
    made = _made.get(bytes(signature))
    # A coordinator could put a custodian's signature under another message, or another name.
    return made is not None and made == (public, hashlib.sha256(message).digest())
