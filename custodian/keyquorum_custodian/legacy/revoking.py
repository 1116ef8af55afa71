"""The two calls with which release 0.2 revokes: ``Revoke`` for the operators, and ``RevokeGrant`` for an owner."""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.legacy.grant_revocation import GrantRevocation
from keyquorum_core.legacy.revocation_lists import revoked
from keyquorum_custodian.decide.release.checks import Checks
from keyquorum_custodian.legacy.revoked_grants import RevokedGrants
from keyquorum_custodian.release.revocations import CustodianRevocations


@dataclass(frozen=True, slots=True)
class Revoking:
    """Under a roster with a minimum cluster version."""

    grants: RevokedGrants
    revocations: CustodianRevocations
    checks: Checks

    def require_relayed(self) -> None:
        """Raises ``ROSTER`` unless the coordinator may bring the operators' revocations."""
        # Otherwise a coordinator could lift a revocation with a change that the ledger has refused, or never saw.
        raise RefusedError(Reason.ROSTER, "under its roster, this custodian takes revocations from the ledger")

    def take_grant(self, envelope: bytes, now: int) -> GrantRevocation:
        """Store an owner's revocation, and return it once it may get a receipt."""
        self._check_as_withdrawal(GrantRevocation.peek(envelope), now)
        revocation = self.grants.add(envelope, now)
        mark = revoked(revocation.owner, revocation.grant_id, listed=True)
        # A later custodian knows only the revocations in the ledger, so a receipt must not promise more.
        if not self.checks.control.sources.views().newest.committed(mark):
            raise UnavailableError(Reason.LEDGER_UNWITNESSED, "the revocation is stored, but not committed yet")
        return revocation

    def _check_as_withdrawal(self, claimed: GrantRevocation, now: int) -> None:
        """Make the checks that the ledger makes for a withdrawal. It never sees the signature of this revocation."""
        control = self.checks.control
        cluster = control.sources.roster.cluster
        # The owner can have the same key in another cluster.
        if claimed.cluster != cluster:
            message = "the revocation is for another cluster"
            raise RefusedError(Reason.ROSTER, message, expected=cluster, actual=claimed.cluster)
        # The coordinator could hide the signer's revocation, removal or transfer from this custodian.
        self.checks.own.restored.require_proved()
        self.checks.own.require_current(now)
        # A thief could end the owner's rights with a revoked key.
        self.revocations.require_signer(control.identity(claimed.owner).fingerprint)


class OlderRevoking(Revoking):
    def require_relayed(self) -> None:
        pass

    def take_grant(self, envelope: bytes, now: int) -> GrantRevocation:
        return self.grants.add(envelope, now)
