"""Judges a single TDX quote, as :mod:`~keyquorum_core.offline.verdicts.verdict` does for SEV-SNP."""

from __future__ import annotations

from keyquorum_core.attestation.findings import AppraisalFinding, finding
from keyquorum_core.attestation.inventory import HardwareId, Inventory
from keyquorum_core.attestation.roots import INTEL_ROOTS
from keyquorum_core.attestation.tdx.appraisal import (
    TDX,
    UP_TO_DATE,
    about_attributes,
    about_log,
    check_binding,
    evaluate,
)
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.attestation.tdx.verify import VerifiedTdxQuote, verify
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.offline.verdicts.evidence_files import read_tdx_file
from keyquorum_core.offline.verdicts.verdict import EvidenceVerdict, judged, located, unverified


def judge_tdx(
    evidence: bytes,
    collateral: bytes,
    *,
    now: int,
    reference: TdxReferenceValues | None = None,
    inventory: Inventory | None = None,
    event_log: bytes | None = None,
    expected_report_data: bytes | None = None,
) -> EvidenceVerdict:
    """Judge a quote (raw, hex, base64 or JSON) with its collateral (JSON) at ``now``. Never raises.

    Without ``reference``, the root is Intel's, the attributes must be acceptable, and the TCB must be ``UpToDate``
    without advisories. With ``reference``, the quote must meet all of it. If they are given, ``inventory`` must list
    the platform, ``event_log`` must replay into the RTMRs, and the quote must contain ``expected_report_data`` (64
    bytes).
    """
    try:
        verified = verify(
            read_tdx_file(evidence),
            collateral,
            pinned_roots=INTEL_ROOTS if reference is None else reference.pinned_roots,
            now=now,
            allow_sept_ve=True,  # about_attributes decides, so that the claims are shown
        )
    except KeyquorumError as error:
        return unverified(TDX, error)
    claims = verified.claims()
    if reference is None:
        findings = [about_attributes(verified), _up_to_date(verified)]
        if event_log is not None:
            findings.append(about_log(verified, event_log))
    else:
        findings, appraised = evaluate(verified, reference, now=now, event_log=event_log)
        claims |= {"image": appraised.image, "used_exceptions": list(appraised.used_exceptions)}
    findings += located(inventory, [HardwareId("tdx", verified.ppid.hex())], claims)
    if expected_report_data is not None:
        findings.append(check_binding(verified, expected_report_data))
    return judged(TDX, claims, findings)


def _up_to_date(verified: VerifiedTdxQuote) -> AppraisalFinding:
    statuses = {verified.tcb_status, verified.current_tcb_status or UP_TO_DATE, verified.qe_status}
    return finding(
        statuses == {UP_TO_DATE} and not verified.advisory_ids,
        "tcb",
        Reason.TCB,
        "the TCB is not up to date",
        expected=f"{UP_TO_DATE} and no advisories",
        actual=", ".join(sorted(statuses | {*verified.advisory_ids})),
    )
