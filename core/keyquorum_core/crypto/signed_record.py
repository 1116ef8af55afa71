"""The base class of records that one identity signs as a whole, in a DSSE envelope."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import ClassVar, Self

from keyquorum_core.crypto import signing
from keyquorum_core.crypto.signing import Identity, PublicIdentity, Unverified
from keyquorum_core.errors import MalformedError, Reason


class SignedRecord(ABC):
    """The base class of signed records. A record with declared fields inherits from ``JsonRecord`` first.

    Reading raises :class:`MalformedError`, and verifying also raises :class:`RefusedError` (``SIGNATURE…``). The caller
    must check that the content is acceptable, such as the record's job or date.
    """

    __slots__ = ()

    NAME: ClassVar[str]
    """The record's name in errors."""
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]]
    """One payload type for each version. The signature covers it, so a record cannot be mistaken for another kind or
    version."""
    MAX_ENVELOPE: ClassVar[int] = signing.MAX_ENVELOPE

    @abstractmethod
    def payload(self) -> bytes:
        """The bytes that are signed."""

    @classmethod
    @abstractmethod
    def parse(cls, data: bytes) -> Self:
        """Strict inverse of :meth:`payload`. It verifies no signature."""

    @property
    def payload_type(self) -> str:
        """The record's payload type. If there are several versions, its fields determine which one applies."""
        return self.PAYLOAD_TYPES[0]

    def sign(self, signer: Identity) -> bytes:
        """A DSSE envelope with both signatures of ``signer``."""
        return signing.sign(signer, self.payload_type, self.payload())

    @classmethod
    def verify(cls, envelope: bytes, signer: PublicIdentity, what: str = "") -> Self:
        """Return the record if ``signer``, and no one else, signed it. ``what`` replaces the record's name in
        errors."""
        unverified = Unverified(envelope, cls.PAYLOAD_TYPES, what or cls.NAME, cls.MAX_ENVELOPE)
        unverified.open(signer, what or cls.NAME)
        return cls.inside(unverified)

    @classmethod
    def verify_named(cls, envelope: bytes, signer_of: Callable[[Self], PublicIdentity]) -> Self:
        """Verify a record that names its signer. ``signer_of`` receives the record before it is verified.

        If the identity comes from the record itself, the caller must still check whose identity it is.
        """
        unverified = Unverified(envelope, cls.PAYLOAD_TYPES, cls.NAME, cls.MAX_ENVELOPE)
        record = cls.inside(unverified)
        unverified.open(signer_of(record), cls.NAME)
        return record

    @classmethod
    def peek(cls, envelope: bytes) -> Self:
        """Return the record WITHOUT VERIFYING it."""
        return cls.inside(Unverified(envelope, cls.PAYLOAD_TYPES, cls.NAME, cls.MAX_ENVELOPE))

    @classmethod
    def inside(cls, envelope: Unverified) -> Self:
        """The record in a parsed envelope. This verifies no signature."""
        record, label = cls.parse(envelope.payload), envelope.payload_type
        # Each record has one signed form, so that all releases agree on which version they were given.
        if record.payload_type != label:
            raise MalformedError(
                Reason.MALFORMED,
                f"the {cls.NAME} has the fields of another type",
                expected=record.payload_type,
                actual=label,
            )
        return record
