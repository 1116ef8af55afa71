"""How an owner revokes a grant or a service in release 0.2: every custodian signs a receipt (docs/spec/grant.md)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import Identity, PublicIdentity, open_envelope, sign
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    Cluster,
    JsonRecord,
    text,
)
from keyquorum_core.errors import KeyquorumError

_REVOCATION_TYPE: Final = "application/vnd.keyquorum.grant-revocation.v1+json"
_RECEIPT_TYPE: Final = "application/vnd.keyquorum.grant-revocation-receipt.v1+json"
_MAX_ENVELOPE: Final = 96 << 10


@dataclass(frozen=True, slots=True)
class GrantRevocation(JsonRecord, SignedRecord):
    """``owner`` permanently revokes one of its grants. Each custodian signs the same payload as its receipt."""

    NAME: ClassVar[str] = "revocation of a grant"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (_REVOCATION_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = _MAX_ENVELOPE

    cluster: Cluster
    owner: Annotated[str, text(PRINCIPAL)]
    grant_id: Annotated[str, text("[0-9a-f]{32}")]

    @classmethod
    def open(cls, envelope: bytes, owner: PublicIdentity) -> GrantRevocation:
        """Raises :class:`MalformedError`, and :class:`RefusedError` (``SIGNATURE…``)."""
        return cls.verify(envelope, owner)

    def receipt(self, custodian: Identity) -> bytes:
        """A DSSE envelope: the custodian has stored the revocation."""
        return sign(custodian, _RECEIPT_TYPE, self.payload())

    def is_receipt(self, envelope: bytes, custodian: PublicIdentity) -> bool:
        """Whether this custodian signed ``envelope`` as its receipt for this revocation."""
        try:
            return open_envelope(envelope, _RECEIPT_TYPE, custodian, "receipt", _MAX_ENVELOPE) == self.payload()
        except KeyquorumError:
            return False
