"""A request for a grant: a signed cover, and the encrypted terms and code. Exact bytes: docs/spec/review.md."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.datasets.reference import REFERENCE
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    Bool,
    Cluster,
    Count,
    JsonRecord,
    Sha256,
    Time,
    binary,
    integer,
    string,
    table,
    text,
)
from keyquorum_core.encoding.transcript import H

REQUEST_TYPE: Final = "application/vnd.keyquorum.grant-request.v1+json"
MAX_CODE: Final = 2 << 30
PART_BYTES: Final = 1 << 20
"""The ciphertext travels in parts of this size."""
REQUEST_SECONDS: Final = 30 * 86400
GRANTED: Final = "0" * 64
"""Stands for the requested data set in a request's manifest. The data's owner puts in the digest."""
_MAX_ENVELOPE: Final = 128 << 10


def code_binding(cluster: str, sender: PublicIdentity, owner: PublicIdentity) -> bytes:
    """HPKE ``info`` and associated data of the code. No one else can sign the ciphertext as a request of their own."""
    return H("keyquorum/v1/grant-request", cluster.encode(), sender.to_bytes(), owner.to_bytes())


@dataclass(frozen=True, slots=True)
class GrantRequest(JsonRecord, SignedRecord):
    """The cover of a request. ``sealed_key`` is the key of the code, encrypted to ``owner``."""

    NAME: ClassVar[str] = "request for a grant"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (REQUEST_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = _MAX_ENVELOPE
    MAX_BYTES: ClassVar[int] = 80 << 10

    cluster: Cluster
    sender: Annotated[str, text(PRINCIPAL)]
    sender_identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    sender_hpke: Annotated[bytes, binary(24 << 10)] = field(repr=False)
    owner: Annotated[str, text(PRINCIPAL)]
    owner_identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    data: Annotated[str, REFERENCE]
    issued_at: Time
    sealed_key: Annotated[bytes, binary(24 << 10)] = field(repr=False)
    code_size: Annotated[int, integer(1, MAX_CODE)]
    code_sha256: Sha256

    @property
    def digest(self) -> str:
        """The payload's SHA-256."""
        return hashlib.sha256(self.payload()).hexdigest()

    @property
    def id(self) -> str:
        """32 hex digits of :attr:`digest`."""
        return self.digest[:32]

    @staticmethod
    def open(envelope: bytes) -> GrantRequest:
        """A request that the identity in it has signed. The caller must check whose identity that is."""
        return GrantRequest.verify_named(envelope, lambda claimed: claimed.sender_identity)


@dataclass(frozen=True, slots=True)
class Terms(JsonRecord):
    """The grant that the sender asks for. Empty ``outputs`` and 0 ``runs`` set no limit."""

    NAME: ClassVar[str] = "terms of a request"
    MAX_BYTES: ClassVar[int] = 64 << 10

    not_after: Annotated[int, integer(0, 253402300799)]
    outputs: Annotated[Mapping[str, int], table(text(r"[^\x00-\x1f\ud800-\udfff]{1,255}"), integer(), 64)] = field(
        hash=False
    )
    runs: Count
    review_outputs: Bool
    note: Annotated[str, string(2000, 0)]


@dataclass(frozen=True, slots=True)
class Mailbox(JsonRecord, SignedRecord):
    """An owner's statement of the public key to which others encrypt their requests."""

    NAME: ClassVar[str] = "key for requests"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = ("application/vnd.keyquorum.mailbox.v1+json",)
    MAX_ENVELOPE: ClassVar[int] = _MAX_ENVELOPE
    MAX_BYTES: ClassVar[int] = 48 << 10

    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    hpke: Annotated[bytes, binary(24 << 10)] = field(repr=False)

    @staticmethod
    def open(envelope: bytes) -> Mailbox:
        """A statement that the identity in it has signed. The caller must check whose identity that is."""
        return Mailbox.verify_named(envelope, lambda claimed: claimed.identity)
