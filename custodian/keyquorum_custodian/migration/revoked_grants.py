"""The grants and services that owners revoked here before the migration (docs/spec/grant.md).

A custodian that is new or restored may have missed such revocations, and the coordinator could hide them. So its list
covers only grants that are younger than the list. After the migration, the custodian offers its list as a change
(:mod:`keyquorum_core.migration.revocation_lists`).
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.changes.topics import UPGRADED
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.migration.revocation_lists import KIND, MAX_REVOKED, RevocationList, list_of, revoked, revoked_at
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.times import moment
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges

_ADD: Final = "INSERT OR IGNORE INTO revoked_grants VALUES (?, ?, ?)"
_FIND: Final = "SELECT stored_at FROM revoked_grants WHERE owner = ? AND grant_id = ?"


class RevokedGrants:
    """The list in the keystore. It begins at ``now`` if there is none yet."""

    def __init__(self, keystore: Keystore, now: int) -> None:
        self._keystore = keystore
        if not keystore.select(_FIND, "", ""):
            with keystore.transaction():
                keystore.change(_ADD, "", "", now)
        self._since = number(keystore.select(_FIND, "", "")[0][0])
        self._offered: bool | None = None
        """Once the ledger has the whole list: what it says about the operators' one."""

    def offers(
        self, changes: LedgerChanges, custodian: str, identity: Identity, now: int, operators_covered: bool = False
    ) -> list[bytes]:
        """The signed part of this list that the ledger lacks. A cluster that never had older releases needs none."""
        roster = changes.roster
        if roster is None or self._offered is operators_covered:
            return []
        rows = self._keystore.select("SELECT owner, grant_id FROM revoked_grants WHERE owner <> ''")
        me, entries = identity.public.fingerprint, ((str(owner), str(each)) for owner, each in rows)
        marks = {"/".join(entry): (revoked_at(*entry, me), revoked(*entry, listed=True)) for entry in entries}
        undecided = {entry: either for entry, either in marks.items() if not any(map(changes.committed, either))}
        # A kept list can be void in the new log.
        new = sorted(entry for entry, either in undecided.items() if not any(map(changes.newest, either)))
        # The coordinator could show an entry in a fork, and enter this list in a history that lacks it.
        complete = len(new) == len(undecided) <= MAX_REVOKED
        if not new and not complete:
            return []
        body = RevocationList(custodian, self._since if complete else 0, tuple(new[:MAX_REVOKED]), operators_covered)
        before = changes.newest(body.topic)
        upgraded = changes.newest(UPGRADED) is not None
        listed = list_of(changes, custodian, identity.public)
        up_to_date = listed is not None and listed.since > 0 and (listed.operators_covered or not operators_covered)
        if not new and (not upgraded or up_to_date):
            self._offered = operators_covered
            return []
        replaces = "" if before is None else before.digest
        change = Bulletin(
            roster.cluster, KIND, 1, now, now + 1, write_members(body), cluster_id=changes.cluster_id, replaces=replaces
        )
        return [sign_bulletin(change, [identity])]

    def has(self, owner: str, grant_id: str) -> bool:
        return bool(self._keystore.select(_FIND, owner, grant_id))

    def require_covered(self, owner: str, what: str, issued_at: int) -> None:
        """Raises :class:`RefusedError` (``STALE``) for a grant or service that is older than the list."""
        if issued_at < self._since:
            raise RefusedError(
                Reason.STALE,
                f"this custodian was set up, upgraded or restored after {what} was made, so it cannot know whether it "
                "was revoked",
                expected=f"one from {moment(self._since)} or later",
                actual=moment(issued_at),
                next_step=f"Ask {owner} to create it again.",
            )
