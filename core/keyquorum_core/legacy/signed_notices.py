"""How a data notice travels in release 0.2: the owner signs it alone, and each custodian signs a receipt."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import Identity, PublicIdentity, Unverified, sign
from keyquorum_core.encoding.record_fields import (
    CustodianId,
    JsonRecord,
    Sha256,
)
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.data_notice import DataNotice
from keyquorum_core.operators.roster import Roster

NOTICE_TYPE: Final = "application/vnd.keyquorum.data-notice.v1+json"
NOTICE_RECEIPT_TYPE: Final = "application/vnd.keyquorum.data-notice-receipt.v1+json"


@dataclass(frozen=True, slots=True)
class NoticeReceipt(JsonRecord, SignedRecord):
    """``custodian`` has stored the notice with this digest."""

    NAME: ClassVar[str] = "data notice receipt"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (NOTICE_RECEIPT_TYPE,)

    notice_sha256: Sha256
    custodian: CustodianId


def sign_notice(notice: DataNotice, owner: Identity) -> bytes:
    """A DSSE envelope."""
    return sign(owner, NOTICE_TYPE, notice.payload())


def read_notice(envelope: bytes) -> tuple[Unverified, DataNotice]:
    """Reads a notice that is NOT VERIFIED, to find out which owner must have signed it. Raises
    :class:`MalformedError`."""
    unverified = Unverified(envelope, NOTICE_TYPE, DataNotice.NAME)
    return unverified, DataNotice.parse(unverified.payload)


def sign_receipt(notice: DataNotice, custodian: str, identity: Identity) -> bytes:
    """A DSSE envelope."""
    receipt = NoticeReceipt(hashlib.sha256(notice.payload()).hexdigest(), custodian)
    return receipt.sign(identity)


def open_receipts(
    notice: DataNotice, receipts: Mapping[str, bytes], custodians: Mapping[str, PublicIdentity]
) -> tuple[str, ...]:
    """The ``custodians`` that really signed a receipt for this notice, sorted. ``receipts`` has an envelope for each.
    Invalid ones are left out."""
    digest = hashlib.sha256(notice.payload()).hexdigest()
    found = []
    for name, identity in sorted(custodians.items()):
        try:
            if NoticeReceipt.verify(receipts.get(name, b""), identity) == NoticeReceipt(digest, name):
                found.append(name)
        except KeyquorumError:
            continue
    return tuple(found)


def lost_keepers(present: Roster, made_under: str, earlier: Callable[[str], Roster | None]) -> list[str]:
    """The custodians that may have taken such notices for an epoch, and have since left or got a new identity.

    The notices are in no ledger and no backup, and after the upgrade no one can send them again. ``made_under`` is the
    digest of the epoch's roster, and ``earlier`` finds a roster by its digest."""
    first = earlier(made_under) if present.cluster_id else None
    if first is None or first.cluster_id:
        return []
    keepers, roster = list(first.custodians), earlier(present.previous)
    while roster is not None and roster.version > first.version:
        keepers += () if roster.cluster_id else roster.custodians
        roster = earlier(roster.previous)
    remaining = [each.identity for each in present.custodians]
    return sorted({each.id for each in keepers if each.identity not in remaining})
