"""The measurements in accepted evidence, by the names that services use (docs/spec/service.md)."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, AZ_TDX
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.nitro.document import parse_document
from keyquorum_core.attestation.sev_snp.report import parse_report
from keyquorum_core.attestation.tdx.quote import parse_quote
from keyquorum_core.attestation.tpm2.verify import Tpm2Evidence
from keyquorum_core.errors import Reason, RefusedError

__all__ = ["measurements", "registers_of"]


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
    if kind == "sev-snp":
        report = parse_report(evidence)
        return {"measurement": report.measurement, "host_data": report.host_data}
    if kind == "tdx":
        quote = parse_quote(evidence)
        rtmrs = {f"rtmr{index}": value for index, value in enumerate(quote.rtmrs)}
        return {"mrtd": quote.mrtd, "mrconfigid": quote.mrconfigid, **rtmrs}
    if kind == "tpm2":
        return _pcrs(Tpm2Evidence.parse(evidence).pcrs)
    if kind in ("nitro", "nitro-tpm"):
        return _pcrs(parse_document(evidence).pcrs)
    if kind in (AZ_SNP, AZ_TDX):
        azure = AzureEvidence.parse(kind, evidence)
        return measurements("sev-snp" if kind == AZ_SNP else "tdx", azure.report) | _pcrs(azure.quote.pcrs)
    return {}


def _pcrs(values: Mapping[int, bytes]) -> dict[str, bytes]:
    return {f"pcr{index}": value for index, value in values.items()}
