"""Reads what an evidence document claims about its hardware, without verifying it.

The coordinator uses this to write leaves. A leaf says ``development`` if a vendor's root does not vouch for some part
of the evidence. Every custodian compares the leaf with its own appraisal, and refuses a leaf that is wrong.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, AZ_TDX
from keyquorum_core.attestation.evidence import NVIDIA_GPU, NVIDIA_SWITCH, EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.attestation.roots import (
    AMD_ROOTS,
    AWS_NITRO_ROOTS,
    INTEL_ROOTS,
    NVIDIA_DEVICE_ROOTS,
    NVIDIA_RIM_ROOTS,
)
from keyquorum_core.errors import MalformedError, Reason

__all__ = ["Claimed", "claims_development", "hardware_item"]

_MIN_IDENTITY_BYTES = 8
_CARRIERS = {"sev-snp-vlek": "sev-snp", NVIDIA_SWITCH: NVIDIA_GPU}
_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----")
_IN_XML = re.compile(rb"X509Certificate>([A-Za-z0-9+/=\s]+)</")


def claims_development(document: EvidenceDocument) -> bool:
    """Whether some evidence in the document does not contain a root of its vendor. TPM evidence never counts: a TPM is
    identified by its key.

    Raises :class:`MalformedError`.
    """
    return not all(_names_vendor(hardware_item(item)) for item in document.items)


class Claimed:
    """The bytes of an evidence document in which identities and measurements can be found. Certificates are decoded
    once, because operators may have revoked thousands of each."""

    def __init__(self, document: EvidenceDocument) -> None:
        self._parts: dict[str, list[bytes]] = {}
        self._measured: dict[str, list[bytes]] = {}
        for item in document.items:
            inner = hardware_item(item)
            for whole in (inner.evidence, *inner.endorsements):
                parts = (whole, *_decoded(_PEM.findall(whole)))
                self._parts.setdefault(inner.type, []).extend(parts)
                self._measured.setdefault(item.type, []).extend(parts)

    def hardware(self, kind: str, identity: str) -> bool:
        """Whether evidence of ``kind`` contains this hardware identity (written as in the inventory), in its own bytes
        or in a certificate.

        An identity shorter than 8 bytes is never found, because it could match by chance. A TPM's identity is never
        found either, because it is a digest of the TPM's key. Only an appraisal can tell in these cases.
        """
        carrier = _CARRIERS.get(kind, kind)
        if carrier not in self._parts:
            return False
        sought = identity.encode() if kind in ("nitro", "sev-snp-vlek") else bytes.fromhex(identity)
        return len(sought) >= _MIN_IDENTITY_BYTES and any(sought in part for part in self._parts[carrier])

    def measurement(self, kind: str, measurement: str) -> bool:
        """Whether evidence of ``kind`` contains this measurement (hex) in its own bytes."""
        return any(bytes.fromhex(measurement) in part for part in self._measured.get(kind, ()))


def hardware_item(item: EvidenceItem) -> EvidenceItem:
    """A cloud's item as an item of the hardware's own type. Other items, and those that cannot be read, stay as they
    are: the custodians say what is wrong with them."""
    if item.type == "nitro-tpm":
        return EvidenceItem("nitro", item.evidence, item.endorsements)
    if item.type in (AZ_SNP, AZ_TDX):
        with suppress(MalformedError):
            parsed = AzureEvidence.parse(item.type, item.evidence)
            return EvidenceItem(
                "sev-snp" if item.type == AZ_SNP else "tdx", parsed.report, parsed.endorsements(item.endorsements)
            )
    return item


def _names_vendor(item: EvidenceItem) -> bool:
    if item.type == "sev-snp":
        return _any_root([der for each in item.endorsements for der in _certificates(each)], AMD_ROOTS)
    if item.type == "tdx":
        return _any_root(_certificates(item.evidence), INTEL_ROOTS)
    if item.type == "nitro":
        from keyquorum_core.attestation.nitro.document import parse_document

        return _any_root(parse_document(item.evidence).cabundle, AWS_NITRO_ROOTS)
    if item.type == NVIDIA_GPU:
        from keyquorum_core.attestation.nvidia.evidence import GpuEvidence

        shown = GpuEvidence.parse(item.evidence)
        devices = [each.chain for each in shown.gpus + shown.switches]
        manifests = [list(_decoded(_IN_XML.findall(each))) for each in item.endorsements if each.lstrip()[:1] == b"<"]
        return all(_any_root(each, NVIDIA_DEVICE_ROOTS) for each in devices) and all(
            _any_root(each, NVIDIA_RIM_ROOTS) for each in manifests
        )
    return True


def _certificates(data: bytes) -> list[bytes]:
    """The PEM certificates in ``data`` as DER. If there are none, ``data`` itself is taken as DER."""
    return list(_decoded(_PEM.findall(data))) or [data]


def _decoded(texts: Iterable[bytes]) -> Iterator[bytes]:
    for text in texts:
        with suppress(binascii.Error):
            yield base64.b64decode(b"".join(text.split()), validate=True)


def _any_root(certificates: Iterable[bytes], roots: Collection[str]) -> bool:
    for der in certificates:
        try:
            with x509_guard(_unreadable):
                key = x509.load_der_x509_certificate(der).public_key()
        except MalformedError:
            continue
        spki = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        if hashlib.sha256(spki).hexdigest() in roots:
            return True
    return False


def _unreadable(error: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, "a certificate cannot be read", expected="X.509 in DER", actual=error)
