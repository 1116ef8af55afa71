"""An owner's signed order to delete a stored data set or a job (docs/spec/data-store.md, "Deleting").

A TLS key lies unencrypted next to the profile. So the coordinator deletes nothing for a certificate alone.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.encoding.record_fields import JsonRecord, Sha256, Time, one_of, text
from keyquorum_core.errors import Reason, RefusedError

DELETION_TYPE: Final = "application/vnd.keyquorum.deletion.v1+json"
DATA_SET: Final = "data-set"
JOB: Final = "job"
_SECONDS: Final = 1800
"""How far its date may be from the coordinator's clock."""


@dataclass(frozen=True, slots=True)
class Deletion(JsonRecord, SignedRecord):
    """``subject`` is a data set's digest or a job's id. ``issued_at`` is in unix seconds."""

    NAME: ClassVar[str] = "order to delete"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (DELETION_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = 24 << 10
    MAX_BYTES: ClassVar[int] = 4 << 10

    cluster_id: Sha256
    kind: Annotated[str, one_of((DATA_SET, JOB))]
    subject: Annotated[str, text("[0-9A-Za-z]{26,64}")]
    signer: Annotated[PublicIdentity, IDENTITY_MEMBER]
    issued_at: Time

    @staticmethod
    def signer_of(envelope: bytes, cluster_id: str, kind: str, subject: str, now: int) -> PublicIdentity:
        """Who has ordered exactly this deletion just now. The caller must check whose identity that is.

        Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``DIGEST``, ``STALE``.
        """
        # A stolen TLS key must not be enough.
        if not envelope:
            raise RefusedError(
                Reason.SIGNATURE_MISSING, "deleting needs the owner's signature", next_step="Upgrade the client."
            )
        order = Deletion.verify_named(envelope, lambda claimed: claimed.signer)
        # An order for one thing could be sent again for another.
        if (order.cluster_id, order.kind, order.subject) != (cluster_id, kind, subject):
            actual = f"{order.kind} {order.subject} in cluster {order.cluster_id[:16]}"
            raise RefusedError(Reason.DIGEST, "the owner has signed another deletion", expected=subject, actual=actual)
        # An old order could delete a data set that its owner has pushed again.
        if abs(now - order.issued_at) > _SECONDS:
            raise RefusedError(
                Reason.STALE,
                "the order to delete is not from the last half hour",
                next_step="Compare this machine's clock with the coordinator's.",
            )
        return order.signer
