"""The checks of a release, for a status or an early advice (docs/spec/outlook.md).

Invariant: a dry run gives no permit, and counts nothing. Each method raises the error that a request would get now.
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
    """``now`` is a unix time."""

    def __init__(self, checks: Checks, now: int) -> None:
        self._checks = checks
        self._own = checks.own
        self._now = now

    def require_ready(self) -> None:
        """For every request: the roster, the revocations and the policy."""
        self._checks.require_roster(self._now)
        self._own.withdrawn.current()
        self._checks.require_policy()

    def require_delegated(self, signed: Manifest, headers: list[DataSetHeader]) -> None:
        """For the worker of a job that a delegate has signed."""
        if signed.delegate is not None:
            found = self._checks.delegates.require(signed, signed.delegate, self._own.withdrawn.current(), self._now)
            require_allowed(found, signed, headers)

    def require_asker(self, owner: str, fingerprint: str, key_id: str, epoch: int) -> PublicIdentity:
        """For this owner and epoch. Returns the identity that has the name. Without ``fingerprint``, any one fits."""
        known = self._require_standing_of(owner, fingerprint)
        self._checks.served(owner, key_id, epoch)
        self._own.quota.check(owner, self._now)
        return known

    def require_grantee(self, header: DataSetHeader, grant: Grant) -> PublicIdentity:
        """As :meth:`require_asker`. A job has its own epoch, so this custodian need not hold that of its data."""
        if grant.decrypt:
            return self.require_asker(grant.to, grant.to_identity, header.key_id, header.epoch)
        known = self._require_standing_of(grant.to, grant.to_identity)
        self._checks.require_kind_of_key(grant.to, self._checks.data_sets.epochs.in_use(header))
        self._own.quota.check(grant.to, self._now)
        return known

    def _require_standing_of(self, owner: str, fingerprint: str) -> PublicIdentity:
        known = self._checks.control.identity(owner)
        if fingerprint not in ("", known.fingerprint):
            step = "The data's owner grants it again, with `keyquorum grant create`."
            raise RefusedError(Reason.GRANT, f"it is for an earlier identity of {owner}", next_step=step)
        self._own.withdrawn.current().require_standing("owner", known.fingerprint)
        return known

    def require_data(self, data: Data, asker: PublicIdentity) -> None:
        """For this identity's request with these data sets and grants."""
        self._checks.data_sets.require_user(asker, data)
        self._checks.data_sets.check(data, self._own.withdrawn.current(), self._now)

    def require_service(self, signed: Manifest, subject: bytes, job_id: str) -> None:
        """For this service, on any machine. ``subject`` is the digest of ``signed``."""
        checks = self._checks
        revocations = self._own.withdrawn.current()
        checks.control.require(lambda names: names.require_signature(signed.owner, signed.owner_identity, revocations))
        self.require_asker(signed.owner, "", signed.key_id, signed.epoch)
        revocations.require_standing("job", job_id)
        checks.starts.require_possible(self._own.epochs.active(signed.key_id, signed.epoch), job_id, signed, subject)
        checks.rights.require_service(signed, subject)
