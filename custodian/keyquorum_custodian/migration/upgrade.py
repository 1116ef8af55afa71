"""What a custodian of an upgraded cluster knows of the time before the ledger decided."""

from __future__ import annotations

from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.keystore.store import Keystore


def roster_before(keystore: Keystore, roster: Roster) -> Roster | None:
    """The last roster without a minimum cluster version that leads to ``roster``, if the keystore has it."""
    while roster.cluster_id:
        payload = keystore.roster_payload(roster.previous)
        if payload is None:
            return None
        roster = Roster.parse(payload)
    return roster


def served_before(keystore: Keystore, roster: Roster, me: str) -> bool:
    """Whether that roster names the keys that this custodian has in ``roster``."""
    older, own = roster_before(keystore, roster), roster.custodian(me).witness_key
    return older is not None and any(each.witness_key == own for each in older.custodians)
