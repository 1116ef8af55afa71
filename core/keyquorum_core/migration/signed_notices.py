"""Data notices from before the migration, which their owners signed alone and sent to each custodian."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keyquorum_core.operators.roster import Roster

NOTICE_TYPE: Final = "application/vnd.keyquorum.data-notice.v1+json"


def lost_keepers(present: Roster, made_under: str, earlier: Callable[[str], Roster | None]) -> list[str]:
    """The custodians that may have taken such notices for an epoch, and have since left or got a new identity.

    The notices are in no ledger and no backup, and after the upgrade no one can send them again. ``made_under`` is the
    digest of the epoch's roster, and ``earlier`` finds a roster by its digest."""
    first = earlier(made_under)
    if first is None or first.cluster_id:
        return []
    keepers, roster = list(first.custodians), earlier(present.previous)
    while roster is not None and roster.version > first.version:
        keepers += () if roster.cluster_id else roster.custodians
        roster = earlier(roster.previous)
    remaining = [each.identity for each in present.custodians]
    return sorted({each.id for each in keepers if each.identity not in remaining})
