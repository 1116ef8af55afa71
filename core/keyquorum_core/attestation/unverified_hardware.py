"""Reads what an evidence document claims about its hardware, without verifying it.

The coordinator uses this to write leaves. A leaf says ``development`` if a vendor's root does not vouch for some part
of the evidence. Every custodian compares the leaf with its own appraisal, and refuses a leaf that is wrong.
"""

from __future__ import annotations

from contextlib import suppress

from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.evidence_type import load_type, unwrapped
from keyquorum_core.attestation.formats.unverified_roots import pem_certificates
from keyquorum_core.errors import MalformedError
from keyquorum_core.evidence_types import EVIDENCE_TYPES

_MIN_IDENTITY_BYTES = 8
_CARRIERS = {kind: name for name, entry in EVIDENCE_TYPES.items() for kind in entry.hardware}


def claims_development(document: EvidenceDocument) -> bool:
    """Whether some evidence in the document does not contain a root of its vendor. TPM evidence never counts: a TPM is
    identified by its key.

    Raises :class:`MalformedError`.
    """
    known = (item for item in document.items if item.type in EVIDENCE_TYPES)
    return not all(load_type(item.type).names_vendor(item) for item in known)


class UnverifiedEvidence:
    """The bytes of an evidence document in which identities and measurements can be found. Certificates are decoded
    once, because operators may have revoked thousands of each."""

    def __init__(self, document: EvidenceDocument) -> None:
        self._parts: dict[str, list[bytes]] = {}
        self._measured: dict[str, list[bytes]] = {}
        for item in document.items:
            inner = hardware_item(item)
            for whole in (inner.evidence, *inner.endorsements):
                parts = (whole, *pem_certificates(whole))
                self._parts.setdefault(inner.type, []).extend(parts)
                self._measured.setdefault(item.type, []).extend(parts)

    def hardware(self, kind: str, identity: str) -> bool:
        """Whether evidence of ``kind`` contains this hardware identity (written as in the inventory), in its own bytes
        or in a certificate.

        An identity shorter than 8 bytes is never found, because it could match by chance. A TPM's identity is never
        found either, because it is a digest of the TPM's key. Only an appraisal can tell in these cases.
        """
        carrier = _CARRIERS.get(kind)
        if carrier is None or carrier not in self._parts:
            return False
        sought = load_type(carrier).identity_bytes(kind, identity)
        return len(sought) >= _MIN_IDENTITY_BYTES and any(sought in part for part in self._parts[carrier])

    def measurement(self, kind: str, measurement: str) -> bool:
        """Whether evidence of ``kind`` contains this measurement (hex) in its own bytes."""
        return any(bytes.fromhex(measurement) in part for part in self._measured.get(kind, ()))


def hardware_item(item: EvidenceItem) -> EvidenceItem:
    """A cloud's item as an item of the hardware's own type. Other items, and those that cannot be read, stay as they
    are: the custodians say what is wrong with them."""
    with suppress(MalformedError):
        return unwrapped(item)
    return item
