"""Verifier keys: a name, a signature type and a public key, written as one line of text (C2SP signed-note).

The text is ``<name>+<key id, 8 hex digits>+<base64(type ‖ public key)>``. The key id is the first four bytes of
SHA-256(name ‖ "\\n" ‖ type ‖ public key). Readers compute it again, and refuse a key whose id is different.

| type | signature | public key |
|---|---|---|
| 0x01 | Ed25519 over the note's text | 32 bytes, RFC 8032 |
| 0x04 | Ed25519, timestamped ``cosignature/v1`` | 32 bytes, RFC 8032 |
| 0x06 | ML-DSA-44, timestamped ``subtree/v1`` | 1312 bytes, FIPS 204 |
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.mldsa import MLDSA44PublicKey

from keyquorum_core.crypto.signing import ed25519_public
from keyquorum_core.encoding.strict_json import is_canonical_base64
from keyquorum_core.errors import MalformedError, Reason

MAX_NAME: Final = 255
"""The most bytes of UTF-8 in a key name or origin. This is the limit of ``subtree/v1``."""
MAX_VKEY: Final = 2400
_NOT_IN_NAMES: Final = re.compile(r"[\s+\x00-\x1f]")
_VKEY: Final = re.compile(r"(?P<name>[^+]+)\+(?P<id>[0-9a-f]{8})\+(?P<key>[A-Za-z0-9+/]+={0,2})", re.ASCII)


class SignatureType(IntEnum):
    """How a key signs. The number is part of the encoded key and its id."""

    ED25519 = 0x01
    ED25519_COSIGNATURE = 0x04
    ML_DSA_44 = 0x06

    @property
    def public_size(self) -> int:
        return 1312 if self is SignatureType.ML_DSA_44 else 32

    @property
    def signature_size(self) -> int:
        """The number of bytes after the key id in a signature line.

        The types 0x04 and 0x06 have a timestamp of 8 bytes before the signature.
        """
        return {SignatureType.ED25519: 64, SignatureType.ED25519_COSIGNATURE: 72, SignatureType.ML_DSA_44: 2428}[self]


def check_key_name(name: str, what: str) -> None:
    """Raise :class:`MalformedError` unless ``name`` is 1 to 255 bytes of UTF-8.

    Unicode spaces, plus signs and control characters are not allowed.
    """
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        size = 0
    if not 1 <= size <= MAX_NAME or _NOT_IN_NAMES.search(name):
        raise MalformedError(
            Reason.MALFORMED,
            f"bad {what}",
            expected=f"1…{MAX_NAME} bytes of UTF-8 without spaces, plus signs and control characters",
            actual=ascii(name[:80]),
        )


def decode_base64(text: str, what: str) -> bytes:
    """Decode standard base64 with padding (RFC 4648 §4). Raises :class:`MalformedError`, also for other encodings."""
    try:
        out = binascii.a2b_base64(text, strict_mode=True)
    except ValueError:
        out = b""
    if not out or not is_canonical_base64(text, out):
        raise MalformedError(
            Reason.MALFORMED, f"{what} is not base64", expected="canonical, padded base64", actual=ascii(text[:40])
        )
    return out


def key_id(name: str, signature_type: int, public: bytes) -> bytes:
    """The four bytes that identify a key in signature lines."""
    return hashlib.sha256(name.encode() + b"\n" + bytes([signature_type]) + public).digest()[:4]


@dataclass(frozen=True, slots=True)
class VerifierKey:
    """A named public key that verifies signatures of one type. Raises :class:`MalformedError` for invalid values."""

    name: str
    type: SignatureType
    public: bytes = field(repr=False)
    key_id: bytes = field(init=False)

    def __post_init__(self) -> None:
        check_key_name(self.name, "key name")
        if len(self.public) != self.type.public_size:
            raise MalformedError(
                Reason.MALFORMED,
                f"a verifier key of type {self.type:#04x} has the wrong size",
                expected=f"{self.type.public_size} bytes",
                actual=f"{len(self.public)} bytes",
            )
        if self.type is SignatureType.ML_DSA_44:
            _ml_dsa_44(self.public)
        else:
            ed25519_public(self.public)
        object.__setattr__(self, "key_id", key_id(self.name, self.type, self.public))

    @staticmethod
    def parse(text: str) -> VerifierKey:
        """Read the output of :meth:`encode`.

        Raises :class:`MalformedError`. The reason is ``UNSUPPORTED`` for an unknown signature type, ``DIGEST`` for a
        wrong key id, and otherwise ``MALFORMED`` or ``TOO_LARGE``.
        """
        if len(text) > MAX_VKEY:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the verifier key is too long",
                expected=f"at most {MAX_VKEY} characters",
                actual=f"{len(text)} characters",
            )
        match = _VKEY.fullmatch(text)
        if not match:
            raise MalformedError(
                Reason.MALFORMED,
                "this is not a verifier key",
                expected="<name>+<key id>+<base64>",
                actual=ascii(text[:80]),
            )
        data = decode_base64(match["key"], "a verifier key")
        try:
            signature_type = SignatureType(data[0])
        except ValueError:
            raise MalformedError(
                Reason.UNSUPPORTED,
                "the verifier key has an unknown signature type",
                expected=", ".join(f"{known:#04x}" for known in SignatureType),
                actual=f"{data[0]:#04x}",
            ) from None
        key = VerifierKey(match["name"], signature_type, data[1:])
        if key.key_id.hex() != match["id"]:
            raise MalformedError(
                Reason.DIGEST, "the verifier key has a wrong key id", expected=key.key_id.hex(), actual=match["id"]
            )
        return key

    def encode(self) -> str:
        """The key as one line of text."""
        return f"{self.name}+{self.key_id.hex()}+{base64.b64encode(bytes([self.type]) + self.public).decode()}"

    def verifies(self, message: bytes, signature: bytes) -> bool:
        """Whether ``signature`` is this key's signature of ``message``. It has 64 or 2420 bytes and no timestamp."""
        return _verifies(self.type, self.public, bytes(message), bytes(signature))


@lru_cache(maxsize=32)
def _verifies(kind: SignatureType, public: bytes, message: bytes, signature: bytes) -> bool:
    """A witness gets each checkpoint three times: with a release, to cosign it, and with the cosignatures."""
    try:
        if kind is SignatureType.ML_DSA_44:
            _ml_dsa_44(public).verify(signature, message)
        else:
            ed25519_public(public).verify(signature, message)
    except InvalidSignature:
        return False
    return True


@lru_cache(maxsize=1024)
def _ml_dsa_44(raw: bytes) -> MLDSA44PublicKey:
    try:
        return MLDSA44PublicKey.from_public_bytes(raw)
    except ValueError:
        raise MalformedError(Reason.MALFORMED, "not an ML-DSA-44 public key") from None
