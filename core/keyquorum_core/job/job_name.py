"""The name that an owner gives a job. The coordinator stores it encrypted (docs/spec/manifest.md).

The key comes from the private seeds of the identity that submits the job, and from the job's id. So no one else can
read a name, make one, or move it to another job. All encrypted names have the same size.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.names import is_printable
from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_NAME: Final = 200
"""Bytes of UTF-8."""
_NONCE: Final = 12
SEALED_SIZE: Final = _NONCE + MAX_NAME + 16


def check_name(name: object) -> str:
    """Returns ``name``. Raises :class:`MalformedError` unless it is one short line of printable text."""
    if not isinstance(name, str) or not is_printable(name) or not name.strip() or len(name.encode()) > MAX_NAME:
        raise MalformedError(
            Reason.MALFORMED,
            "the job's name is invalid",
            expected=f"one line of printable text, of at most {MAX_NAME} bytes",
        )
    return name


def seal_name(
    name: str, identity: Identity, job_id: str, *, rng: Callable[[int], bytes] = secrets.token_bytes
) -> bytes:
    """The encrypted name. Raises the error of :func:`check_name`."""
    nonce = rng(_NONCE)
    # Without the padding, the coordinator could tell names apart by their size.
    padded = check_name(name).encode().ljust(MAX_NAME, b"\0")
    return nonce + _cipher(identity, job_id).encrypt(nonce, padded, None)


def open_name(sealed: bytes, identity: Identity, job_id: str) -> str:
    """The name. Raises :class:`MalformedError`, and :class:`RefusedError` (``UNSEAL``) unless ``identity`` gave it to
    this job."""
    if len(sealed) != SEALED_SIZE:
        raise MalformedError(Reason.MALFORMED, "bad size of a job's name", expected=SEALED_SIZE, actual=len(sealed))
    try:
        padded = _cipher(identity, job_id).decrypt(sealed[:_NONCE], sealed[_NONCE:], None)
    except InvalidTag:
        raise RefusedError(Reason.UNSEAL, "this identity did not give the name to this job") from None
    return check_name(padded.rstrip(b"\0").decode(errors="replace"))


def _cipher(identity: Identity, job_id: str) -> AESGCM:
    return AESGCM(identity.job_name_key(job_id.encode(errors="replace")))
