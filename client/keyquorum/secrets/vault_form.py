"""Writes and reads a small ciphertext in the form that Vault's transit engine uses: ``vault:vN:BASE64``."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from contextlib import suppress
from typing import Final

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.release.ciphertext import Header, epoch_of

_CIPHERTEXT: Final = re.compile(r"vault:v([0-9]{1,10}):(.*)", re.DOTALL)


def ciphertext_text(ciphertext: bytes) -> str:
    return f"vault:v{epoch_of(ciphertext)}:{b64encode(ciphertext).decode()}"


def read_ciphertext(text: str) -> bytes:
    """The small ciphertext after ``vault:vN:``. Raises :class:`MalformedError`."""
    match = _CIPHERTEXT.fullmatch(text)
    if match is None:
        raise MalformedError(Reason.MALFORMED, "the ciphertext does not begin with vault:vN:")
    ciphertext = read_base64(match[2], "the ciphertext")
    Header.require_size(ciphertext)
    with suppress(MalformedError):
        # Tools read the prefix to decide what to rewrap. It must not claim a newer epoch than the real one.
        if str(epoch_of(ciphertext)) == match[1]:
            return ciphertext
    # Vault's own ciphertexts have the same prefix, and begin with a random nonce.
    raise MalformedError(
        Reason.MALFORMED,
        "keyquorum has not made this ciphertext: it is from a Vault or OpenBao server, or it was changed or cut",
        next_step="Decrypt it at that server, and encrypt it here. See docs/guides/owner/from-vault.md.",
    )


def read_base64(text: str, what: str) -> bytes:
    try:  # the command base64 breaks its lines, and Vault accepts that
        return b64decode(text.replace("\n", "").replace("\r", ""), validate=True)
    except ValueError:
        raise MalformedError(Reason.MALFORMED, f"{what} is not padded base64") from None
