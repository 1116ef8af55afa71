"""The measurements in accepted evidence, by the names that services use (docs/spec/service.md)."""

from __future__ import annotations

import hashlib

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.evidence_type import find_type
from keyquorum_core.errors import Reason, RefusedError


def registers_of(document: bytes, appraisal: Appraisal) -> dict[str, str]:
    """Values such as ``tpm2.pcr9`` in hex, and the names of images. Raises ``DIGEST`` for another appraisal."""
    if hashlib.sha256(document).hexdigest() != appraisal.evidence_sha256:
        raise RefusedError(Reason.DIGEST, "the appraisal belongs to other evidence")
    found = {f"{item.type}.image": item.image for item in appraisal.items}
    for item in EvidenceDocument.parse(document).items:
        found |= {f"{item.type}.{name}": value.hex() for name, value in measurements(item.type, item.evidence).items()}
    return found


def measurements(kind: str, evidence: bytes) -> dict[str, bytes]:
    """The registers in one item, NOT VERIFIED."""
    found = find_type(kind)
    return {} if found is None else found.registers(evidence)
