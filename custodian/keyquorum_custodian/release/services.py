"""The gate's check of a service (docs/spec/service.md)."""

from __future__ import annotations

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.registers import registers_of
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_custodian.release.revoked_grants import RevokedGrants

__all__ = ["check_service"]


def check_service(
    signed: Manifest, subject: bytes, evidence: bytes, appraisal: Appraisal | None, revoked: RevokedGrants
) -> None:
    """Raises :class:`RefusedError`: ``RECIPIENT``, ``REVOKED``, ``STALE``, ``MEASUREMENT``."""
    what = f"service {signed.service.name}"
    if appraisal is None:
        raise RefusedError(Reason.RECIPIENT, f"{what} is opened only for an attested agent")
    if revoked.has(signed.owner, revocation_id(subject)):
        raise RefusedError(Reason.REVOKED, f"{what} was revoked", next_step=f"Ask {signed.owner} to create it again.")
    revoked.require_covered(signed.owner, what, signed.issued_at)
    signed.service.require_machine(registers_of(evidence, appraisal))
