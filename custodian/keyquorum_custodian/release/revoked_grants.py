"""The grants and services that owners have revoked at this custodian (docs/spec/grant.md).

A custodian that is new, restored or just upgraded may have missed revocations, and the coordinator could hide them. So
it refuses all grants that are older than its own list.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.datasets.grant import Grant, GrantRevocation
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.trust.owners import Owners

__all__ = ["RevokedGrants"]

_MAX_REVOKED: Final = 100_000  # for each owner
_ADD: Final = "INSERT OR IGNORE INTO revoked_grants VALUES (?, ?, ?)"
_FIND: Final = "SELECT stored_at FROM revoked_grants WHERE owner = ? AND grant_id = ?"


class RevokedGrants:
    """The list in the keystore. It begins at ``now`` if there is none yet."""

    def __init__(self, keystore: Keystore, owners: Owners, now: int) -> None:
        self._keystore = keystore
        self._owners = owners
        if not keystore.select(_FIND, "", ""):
            with keystore.transaction():
                keystore.change(_ADD, "", "", now)
        self._since = number(keystore.select(_FIND, "", "")[0][0])

    def add(self, envelope: bytes, now: int) -> GrantRevocation:
        """Verify and store a revocation. Raises ``UNKNOWN_OWNER``, ``SIGNATURE…``, ``QUOTA`` and ``STORAGE``."""
        revocation = GrantRevocation.open(envelope, self._owners.identity(GrantRevocation.peek(envelope).owner))
        ((count,),) = self._keystore.select("SELECT count(*) FROM revoked_grants WHERE owner = ?", revocation.owner)
        if number(count) >= _MAX_REVOKED:
            raise RefusedError(Reason.QUOTA, "the owner has revoked too many grants", expected=f"under {_MAX_REVOKED}")
        with self._keystore.transaction():
            self._keystore.change(_ADD, revocation.owner, revocation.grant_id, now)
        return revocation

    def require_in_force(self, owner: str, grant: Grant, now: int) -> None:
        """Raises :class:`RefusedError`: ``REVOKED``, ``EXPIRED``, or ``STALE`` for a grant older than the list."""
        grant.require_in_force(now, revoked=self.has(owner, grant.id))
        self.require_covered(owner, f"grant {grant.id}", grant.issued_at)

    def has(self, owner: str, grant_id: str) -> bool:
        return bool(self._keystore.select(_FIND, owner, grant_id))

    def require_covered(self, owner: str, what: str, issued_at: int) -> None:
        """Raises :class:`RefusedError` (``STALE``) for a grant or service that is older than the list."""
        if issued_at < self._since:
            raise RefusedError(
                Reason.STALE,
                f"this custodian was set up, upgraded or restored after {what} was made, so it cannot know whether it "
                "was revoked",
                expected=f"one from {self._since} or later",
                actual=issued_at,
                next_step=f"Ask {owner} to create it again.",
            )
