"""The gate's check of a service (docs/spec/service.md)."""

from __future__ import annotations

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.registers import registers_of
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_custodian.release.rights import Rights
from keyquorum_custodian.trust.control import Control

__all__ = ["check_service", "require_in_force"]


def check_service(
    signed: Manifest, subject: bytes, evidence: bytes, appraisal: Appraisal | None, rights: Rights, control: Control
) -> None:
    """Raises :class:`RefusedError`: ``RECIPIENT``, ``MEASUREMENT``, and those of :class:`Rights`."""
    what = f"service {signed.service.name}"
    # Without evidence, none of the checks of the machine below would apply.
    if appraisal is None:
        raise RefusedError(Reason.RECIPIENT, f"{what} is opened only for an attested agent")
    # A coordinator could keep a service running after its owner has ended it.
    require_in_force(signed, subject, rights, control)
    # It could give the service to an agent on a machine that the owner did not name.
    signed.service.require_machine(registers_of(evidence, appraisal))


def require_in_force(signed: Manifest, subject: bytes, rights: Rights, control: Control) -> None:
    """Neither the service's signer nor another holder of its owner's name has ended it. Raises as :class:`Rights`."""
    # The coordinator could run a service that is revoked, or not listed.
    rights.require_service(signed, subject)
    if control.is_retired(signed.owner_identity):
        # A transfer could bring back what the name's owner has ended before it inherited.
        rights.require_service_passed_on(
            signed.owner, signed.owner_identity, signed.service.name, revocation_id(subject), control
        )
