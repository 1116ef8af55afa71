"""Judges a single file of an Azure VM's evidence."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, MAGIC, parse_hcl
from keyquorum_core.attestation.azure.reference import AzureReferenceValues
from keyquorum_core.attestation.azure.verify import check_binding, check_claims, evaluate, verify_vtpm
from keyquorum_core.attestation.findings import finding
from keyquorum_core.attestation.inventory import Inventory
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.tpm2 import appraisal as tpm2
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.offline.verdicts.evidence_files import read_tdx_file
from keyquorum_core.offline.verdicts.verdict import EvidenceVerdict, judge_sev_snp, judged, unverified


def judge_azure(
    kind: str,
    evidence: bytes,
    endorsements: Sequence[bytes],
    collateral: bytes = b"",
    *,
    now: int,
    reference: AzureReferenceValues | None = None,
    inventory: Inventory | None = None,
    expected_report_data: bytes | None = None,
) -> EvidenceVerdict:
    """Judge evidence in JSON at ``now``, with AMD's ``endorsements`` or Intel's ``collateral``. Never raises.

    ``evidence`` can also be a raw HCL report; for TDX, the endorsement is then its quote. Such a report can be genuine,
    but not acceptable. If ``expected_report_data`` has 64 bytes, it is checked as a custodian does. Another value is
    only compared with the vTPM's quote.
    """
    try:
        if evidence.startswith(MAGIC):
            hcl, quote = parse_hcl(kind, evidence), None
            report = hcl.hardware_report if kind == AZ_SNP else read_tdx_file(b"".join(endorsements))
            check_claims(kind, hcl, report)
        else:
            parsed = AzureEvidence.parse(kind, evidence)
            hcl, quote, report = parsed.hcl, verify_vtpm(parsed), parsed.report
            endorsements = parsed.endorsements(endorsements)
    except KeyquorumError as error:
        return unverified(kind, error)
    values = None if reference is None else reference.hardware
    if isinstance(values, SnpReferenceValues) or (values is None and kind == AZ_SNP):
        hardware = judge_sev_snp(report, endorsements, now=now, reference=values, inventory=inventory)
    else:
        from keyquorum_core.offline.verdicts.tdx import judge_tdx

        hardware = judge_tdx(report, collateral, now=now, reference=values, inventory=inventory)
    if not hardware.verified:
        return replace(hardware, type=kind)
    claims = {**hardware.claims, "user_data": hcl.user_data.hex(), "vm_configuration": hcl.configuration}
    findings = list(hardware.checks[1:])
    if quote is None:
        message = "an HCL report says nothing about the guest without a quote of the vTPM"
        findings.append(
            finding(False, "vtpm", Reason.BINDING, message, expected="JSON with a quote", actual="no quote")
        )
        return judged(kind, claims, findings)
    if reference is not None:
        findings += evaluate(quote, reference.vtpm, now)[0]
    if expected_report_data is not None and len(expected_report_data) == 64:
        findings += check_binding(hcl, quote, expected_report_data)
    elif expected_report_data is not None:
        findings.append(tpm2.check_binding(quote, expected_report_data))
    return judged(kind, claims | {"vtpm": quote.claims()}, findings)
