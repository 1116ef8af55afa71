"""Remembers the last signatures that this process made and expects to get back, so that it need not verify them.

A signature counts only for exactly the key and message for which it was made. Any thread may call these functions.
"""

from __future__ import annotations

import hashlib
from collections import deque
from typing import Final

__all__ = ["is_own", "remember"]

_made: Final[deque[tuple[bytes, bytes, bytes]]] = deque(maxlen=64)


def remember(public: bytes, message: bytes, signature: bytes) -> None:
    """Only the holder of the private key may call this, for a signature that it has just made."""
    _made.append((signature, public, hashlib.sha256(message).digest()))


def is_own(public: bytes, message: bytes, signature: bytes) -> bool:
    """Whether this process has recently signed this message with this key, and this was the signature."""
    rest = [each[1:] for each in _made.copy() if each[0] == signature]
    # A coordinator could put a custodian's signature under another message, or another name.
    return bool(rest) and (public, hashlib.sha256(message).digest()) in rest
