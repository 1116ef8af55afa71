"""The signed copy of a stock of slots, which a client leaves at the coordinator (docs/spec/small-ciphertext.md).

Invariant: only the identity that has confirmed the slots trusts their key checks. A false check would make it encrypt
under a key that two liars have invented.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signing import Identity, PublicIdentity, open_envelope, sign
from keyquorum_core.derivation import KEY_CHECK_SIZE
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.encoding.record_fields import JsonRecord, binary, text
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.release.slots import MAX_SLOTS, SLOT_BYTES

STOCK_TYPE: Final = "application/vnd.keyquorum.stock.v1+json"
MAX_STOCK_COPY: Final = 96 << 10
"""The bytes of an envelope."""
ENTRY: Final = struct.Struct(f">{SLOT_BYTES}s{KEY_CHECK_SIZE}s")
"""A ticket, and the key check of its slot."""


@dataclass(frozen=True, slots=True)
class ReserveCopy(JsonRecord):
    """The payload. Raises :class:`MalformedError` for invalid values."""

    NAME: ClassVar[str] = "copy of a stock"
    MAX_BYTES: ClassVar[int] = 64 << 10

    made_for: Annotated[str, text(SHA256_HEX)]
    entries: Annotated[bytes, binary(MAX_SLOTS * ENTRY.size, least=0)]

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        if len(self.entries) % ENTRY.size:
            raise MalformedError(
                Reason.MALFORMED,
                f"{self.NAME}: bad entries",
                expected=f"a multiple of {ENTRY.size} bytes",
                actual=len(self.entries),
            )


def reserve_digest(scope: bytes, certificate_sha256: str, signer: PublicIdentity) -> bytes:
    """The digest of all that the slots of a stock depend on. ``scope`` is a :attr:`Scope.digest`."""
    return H("keyquorum/v1/stock", scope, certificate_sha256.encode(), signer.to_bytes())


def spare_digest(digest: bytes) -> bytes:
    """What stands for a scope's digest or a :func:`reserve_digest` in a copy of single-use slots.

    Releases up to 0.4 copy slots that they also use. With these digests, neither kind of client takes the other's copy.
    """
    return H("keyquorum/v1/spare-slots", digest)


def sign_reserve(identity: Identity, made_for: bytes, entries: Iterable[tuple[bytes, bytes]]) -> bytes:
    """The envelope for these tickets and key checks."""
    copy = ReserveCopy(made_for.hex(), b"".join(ENTRY.pack(*each) for each in entries))
    return sign(identity, STOCK_TYPE, copy.payload())


def open_reserve(envelope: bytes, signer: PublicIdentity, made_for: bytes) -> list[tuple[bytes, bytes]]:
    """The tickets and key checks. Raises :class:`MalformedError`, ``SIGNATURE…`` and ``DIGEST``."""
    # The coordinator and two custodians could offer the check of a key that never comes again.
    copy = ReserveCopy.parse(open_envelope(envelope, STOCK_TYPE, signer, ReserveCopy.NAME, MAX_STOCK_COPY))
    # It could show the copy of another scope or epoch.
    if copy.made_for != made_for.hex():
        raise RefusedError(Reason.DIGEST, "the copy of the reserve of key slots is for another scope or epoch")
    return list(ENTRY.iter_unpack(copy.entries))
