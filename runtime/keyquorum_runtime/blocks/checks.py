"""The check values of a block that is written to a store (docs/spec/data-store.md).

The coordinator's own listener speaks plain HTTP. The key of its check is the fragment of the URL, which only the call
over TLS carries. So someone on the network can neither change a block nor use the URL for another one.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
from collections.abc import Iterable
from typing import Final

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

CHECK_HEADER: Final = "x-keyquorum-check"


def check_of(key: bytes, pieces: Iterable[bytes | memoryview], nonce: bytes | None = None) -> str:
    """A nonce of 12 bytes and the GMAC of the pieces, in hex. Raises :class:`ValueError` for a bad key or nonce."""
    nonce = secrets.token_bytes(12) if nonce is None else nonce
    gmac = Cipher(algorithms.AES256(key), modes.GCM(nonce)).encryptor()
    for piece in pieces:
        gmac.authenticate_additional_data(piece)
    gmac.finalize()
    return (nonce + gmac.tag).hex()


def content_md5(pieces: Iterable[bytes | memoryview]) -> str:
    """The value of the header ``Content-MD5``, which S3 requires of some requests. No security depends on it."""
    digest = hashlib.md5(usedforsecurity=False)
    for piece in pieces:
        digest.update(piece)
    return base64.b64encode(digest.digest()).decode()
