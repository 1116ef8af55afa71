"""Runs the checks of a release for a status report, or to warn an owner early (docs/spec/outlook.md).

Invariant: a dry run issues no permit, and counts towards no limit. Each method raises the error that a real request
would get now.
"""

from __future__ import annotations

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_custodian.decide.permits import Data
from keyquorum_custodian.decide.release.checks import Checks
from keyquorum_custodian.decide.release.delegates import require_allowed


class DryRun:
    """A dry run of the checks at the unix time ``now``."""

    def __init__(self, checks: Checks, now: int) -> None:
        self._checks = checks
        self._own = checks.own
        self._now = now

    def require_ready(self) -> None:
        """Check what every request needs: the roster, the revocations and the policy."""
        self._checks.require_roster(self._now)
        self._own.revocations.current()
        self._checks.require_policy()

    def require_delegated(self, signed: Manifest, headers: list[DataSetHeader]) -> None:
        """Check the delegation for the worker of a job that a delegate has signed."""
        if signed.delegate is not None:
            delegation = self._checks.delegates.require(
                signed, signed.delegate, self._own.revocations.current(), self._now
            )
            require_allowed(delegation, signed, headers)

    def require_asker(self, owner: str, fingerprint: str, key_id: str, epoch: int) -> PublicIdentity:
        """Check this owner and epoch, and return the identity that has the name.

        An empty ``fingerprint`` matches any identity.
        """
        identity = self._require_standing_of(owner, fingerprint)
        self._checks.served(owner, key_id, epoch)
        self._own.quota.check(owner, self._now)
        return identity

    def require_grantee(self, header: DataSetHeader, grant: Grant) -> PublicIdentity:
        """Like :meth:`require_asker`.

        A job has its own epoch, so this custodian need not hold the epoch of the job's data.
        """
        if grant.decrypt:
            return self.require_asker(grant.to, grant.to_identity, header.key_id, header.epoch)
        identity = self._require_standing_of(grant.to, grant.to_identity)
        self._checks.require_kind_of_key(grant.to, self._checks.data_sets.epochs.in_use(header))
        self._own.quota.check(grant.to, self._now)
        return identity

    def _require_standing_of(self, owner: str, fingerprint: str) -> PublicIdentity:
        identity = self._checks.control.identity(owner)
        if fingerprint not in ("", identity.fingerprint):
            step = "The data's owner grants it again, with `keyquorum grant create`."
            raise RefusedError(Reason.GRANT, f"it is for an earlier identity of {owner}", next_step=step)
        self._own.revocations.current().require_standing("owner", identity.fingerprint)
        return identity

    def require_data(self, data: Data, asker: PublicIdentity) -> None:
        """Check this identity's request with these data sets and grants."""
        self._checks.data_sets.require_user(asker, data)
        self._checks.data_sets.check(data, self._own.revocations.current(), self._now)

    def require_service(self, signed: Manifest, subject: bytes, job_id: str) -> None:
        """Check this service, regardless of the machine. ``subject`` is the digest of ``signed``."""
        checks = self._checks
        revocations = self._own.revocations.current()
        checks.control.require(lambda names: names.require_signature(signed.owner, signed.owner_identity, revocations))
        self.require_asker(signed.owner, "", signed.key_id, signed.epoch)
        revocations.require_standing("job", job_id)
        checks.starts.require_possible(self._own.epochs.active(signed.key_id, signed.epoch), job_id, signed, subject)
        checks.rights.require_service(signed, subject)
