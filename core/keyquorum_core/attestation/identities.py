"""Reads the hardware identities in an evidence document, without verifying it (docs/reference/audit.md).

It reads the same fields as an appraisal, with the same parsers. So if any custodian accepted the document, these are
the identities by which it found the machine.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.attestation.evidence import (
    SERVICE_TOKENS,
    EvidenceDocument,
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import find_type
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.errors import MalformedError, Reason

SHARED_HOST: Final = HardwareId("sev-snp-vlek", "")
"""A host whose reports a VLEK signs. It can be any machine that the inventory lists by a VLEK."""


def identities_in(document: bytes) -> frozenset[HardwareId]:
    """Raises :class:`KeyquorumError` if any part of the document cannot be read."""
    items = EvidenceDocument.parse(document).items
    return frozenset(each for item in items if item.type != SERVICE_TOKENS for each in _identities(item))


def _identities(item: EvidenceItem) -> list[HardwareId]:
    kind = find_type(item.type)
    if kind is None:
        raise MalformedError(Reason.EVIDENCE_TYPE, "the evidence cannot be read", actual=item.type)
    return kind.identities(item)
