"""Slots: keys for small ciphertexts, of which one key request asks for many (docs/spec/small-ciphertext.md).

A slot is 24 random bytes. Its key is derived like every other one, so no process ever has a key above it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Final

from keyquorum_core.crypto.hpke import MAX_PLAINTEXT
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.derivation import CONTRIBUTION_SIZE
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import KeyId, check_members, text
from keyquorum_core.encoding.transcript import H, H_each, u64be
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.quorum import Quorum

SLOT_BYTES: Final = 24
MAX_SLOTS: Final = 1000
"""The most slots in one request."""


@dataclass(frozen=True, slots=True)
class SlotScope:
    """What a slot's key depends on, besides epoch and slot. Raises :class:`MalformedError` for invalid values.

    Policies decide by the two labels. They are part of the key, so no one gets it by asking with milder ones.
    """

    key_id: KeyId
    owner: Annotated[str, text(PRINCIPAL)]
    name: KeyId
    classification: Annotated[str, text("[a-z0-9-]{1,32}")]
    export_control: Annotated[str, text("[A-Za-z0-9. -]{0,64}")]

    def __post_init__(self) -> None:
        check_members(self, "cipher")

    @property
    def digest(self) -> bytes:
        parts = self.key_id, self.owner, self.name, self.classification, self.export_control
        return H("keyquorum/v1/slot-scope", *(each.encode() for each in parts))

    def contexts(self, epoch: int, slots: Iterable[bytes]) -> list[bytes]:
        """The derivation context of each slot."""
        number = u64be(epoch)
        return list(H_each("keyquorum/v1/slot-context", self.digest, ((number, slot) for slot in slots)))


def split(joined: bytes) -> list[bytes]:
    """The entries in a request's member ``slots``."""
    return [joined[at : at + SLOT_BYTES] for at in range(0, len(joined), SLOT_BYTES)]


def new_slots(asker: PublicIdentity, tickets: Iterable[bytes]) -> list[bytes]:
    """The slots of a request for new data. They depend on who asks, so a right to encrypt gives no one the key of
    another party's ciphertext."""
    hashed = H_each("keyquorum/v1/new-slot", bytes.fromhex(asker.fingerprint), ((each,) for each in tickets))
    return [each[:SLOT_BYTES] for each in hashed]


def most_slots(quorum: Quorum) -> int:
    """The most slots that every custodian's answer has room for."""
    return _room(max(len(quorum.indices_of(name)) for name in quorum.ids))


def _room(seeds: int) -> int:
    return min(MAX_SLOTS, MAX_PLAINTEXT // (CONTRIBUTION_SIZE * max(seeds, 1)))


def require_room(seeds: int, count: int) -> None:
    """For a custodian with this many seeds. Raises :class:`MalformedError` (``TOO_LARGE``)."""
    # Under a rule with many seeds, one request could keep a custodian busy for minutes.
    if count > _room(seeds):
        raise MalformedError(
            Reason.TOO_LARGE,
            "the request has too many slots for this quorum rule",
            expected=f"at most {_room(seeds)}",
            actual=count,
        )


def encode_columns(columns: Mapping[int, bytes]) -> bytes:
    """The plaintext of a share for slots. A *column* is one seed's contributions to all slots, in their order."""
    return b"".join(columns[index] for index in sorted(columns))


def decode_columns(plaintext: bytes, indices: Sequence[int], count: int) -> dict[int, bytes]:
    """Reads a share for ``count`` slots from a custodian with these seeds. Raises :class:`MalformedError`."""
    size = CONTRIBUTION_SIZE * count
    if len(plaintext) != size * len(indices):
        raise MalformedError(
            Reason.MALFORMED,
            "the contributions have the wrong size",
            expected=f"{size * len(indices)} bytes",
            actual=f"{len(plaintext)} bytes",
        )
    return {index: plaintext[at * size : (at + 1) * size] for at, index in enumerate(indices)}


def digests(columns: Mapping[int, bytes]) -> dict[int, bytes]:
    """Two custodians agree on a seed in all slots exactly if these are equal."""
    return {index: hashlib.sha256(column).digest() for index, column in columns.items()}
