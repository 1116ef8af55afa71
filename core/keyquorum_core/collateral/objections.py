"""Finds the vendors' revocations that a worker's host left out of its evidence.

A vendor's old list stays valid for weeks after a new one revokes the machine.
A custodian compares evidence that it has already accepted with its own bundle. This can only refuse, and only because
of something that the vendor signed. Any other fault of a file is ignored, so a stolen signing key cannot put workers
into quarantine. Each file is judged separately, so a host cannot hide one behind another error.
"""

from __future__ import annotations

from keyquorum_core.attestation.evidence import (
    EvidenceDocument,
)
from keyquorum_core.attestation.evidence_type import load_type
from keyquorum_core.attestation.reference import ReferenceValues
from keyquorum_core.collateral.bundle import CollateralBundle


def max_ages(reference: ReferenceValues) -> dict[str, int]:
    """How old the reference values allow each kind of file to be, in seconds. The strictest section counts."""
    ages: dict[str, int] = {}
    for kind, section in reference.sections.items():
        for file, age in load_type(kind).max_ages(section).items():
            ages[file] = min(age, ages.get(file, age))
    return ages


def check_against(bundle: CollateralBundle, accepted: bytes, reference: ReferenceValues, now: int) -> None:
    """Checks an evidence document that was ``accepted``. Raises :class:`RefusedError` (``REVOKED``, ``TCB``)."""
    for item in EvidenceDocument.parse(accepted).items:
        if item.type in reference.sections:
            load_type(item.type).check_collateral(reference.sections[item.type], item, bundle, now)
