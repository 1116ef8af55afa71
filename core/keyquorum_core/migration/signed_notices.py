"""How a data notice travels in release 0.2: the owner signs it alone, and each custodian signs a receipt."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.encoding.record_fields import (
    CustodianId,
    JsonRecord,
    Sha256,
)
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
