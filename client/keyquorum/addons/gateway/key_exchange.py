"""Finds out whether a handshake has a post-quantum key exchange. Python before 3.15 can neither set nor show it."""

from __future__ import annotations

import ssl
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError

INSUFFICIENT_SECURITY: Final = bytes.fromhex("15030300020247")
"""The record with this fatal alert (RFC 8446 §6)."""
_HYBRID_GROUPS: Final = (0x11EB, 0x11EC, 0x11ED)
"""SecP256r1MLKEM768, X25519MLKEM768 and SecP384r1MLKEM1024."""
_KEY_SHARE: Final = 51
_SESSION_ID_AT: Final = 5 + 4 + 2 + 32  # after the headers of record and message, the version and the random bytes


def require_hybrid_support() -> None:
    """Raises :class:`UnavailableError` (``UNSUPPORTED``) if this Python's OpenSSL has no hybrid group."""
    if ssl.OPENSSL_VERSION_INFO < (3, 5):
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "this Python's OpenSSL has no post-quantum key exchange",
            expected="OpenSSL 3.5 or later",
            actual=ssl.OPENSSL_VERSION,
            next_step="Use the gateway's image or another build of Python, or pass --allow-classical-tls.",
        )


def selects_hybrid(record: bytes) -> bool:
    """Whether this server's own ServerHello or HelloRetryRequest names a hybrid group (RFC 8446 §4.1.3, §4.2.8)."""

    def number(at: int, size: int = 2) -> int:
        return int.from_bytes(record[at : at + size])

    at = _SESSION_ID_AT + 1 + number(_SESSION_ID_AT, 1) + 3  # the cipher suite and the compression follow the id
    end = at + 2 + number(at)
    at += 2
    while at < end:
        if number(at) == _KEY_SHARE:
            return number(at + 4) in _HYBRID_GROUPS
        at += 4 + number(at + 2)
    return False
