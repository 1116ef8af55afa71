"""The URL-safe base64 of JSON Web Keys, tokens and Azure's services (RFC 4648 §5)."""

from __future__ import annotations

import base64
from contextlib import suppress

from keyquorum_core.errors import MalformedError, Reason


def encode(data: bytes) -> str:
    """``data`` without padding."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def decode(text: str, what: str) -> bytes:
    """Decode canonical text, with or without padding. Raises :class:`MalformedError` that names ``what``."""
    padded = text if text.endswith("=") else text + "=" * (-len(text) % 4)
    with suppress(ValueError):
        # urlsafe_b64decode would warn about a "+" or "/", which the comparison refuses.
        data = base64.b64decode(padded.replace("-", "+").replace("_", "/"))
        if base64.urlsafe_b64encode(data).decode() == padded:
            return data
    raise MalformedError(
        Reason.MALFORMED, f"{what} cannot be read", expected="canonical base64url", actual="other text"
    )
