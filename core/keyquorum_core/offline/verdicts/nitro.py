"""Judges a single Nitro document, as :mod:`~keyquorum_core.offline.verdicts.verdict` does for SEV-SNP."""

from __future__ import annotations

from keyquorum_core.attestation.inventory import HardwareId, Inventory
from keyquorum_core.attestation.nitro.appraisal import (
    NITRO,
    check_can_bind,
    check_debug,
    check_report_data,
    evaluate,
)
from keyquorum_core.attestation.nitro.reference import NitroReferenceValues
from keyquorum_core.attestation.nitro.verify import verify
from keyquorum_core.attestation.roots import AWS_NITRO_ROOTS
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.offline.verdicts.verdict import EvidenceVerdict, judged, located, unverified


def judge_nitro(
    evidence: bytes,
    *,
    now: int,
    reference: NitroReferenceValues | None = None,
    inventory: Inventory | None = None,
    expected_report_data: bytes | None = None,
) -> EvidenceVerdict:
    """Judge a COSE_Sign1 structure at ``now``. Never raises.

    Without ``reference``, the root is AWS's, debug mode must be off, and the document must be able to bind keys. With
    ``reference``, the document must meet all of it. If they are given, ``inventory`` must list the instance, and the
    document must contain ``expected_report_data`` (64 bytes).
    """
    try:
        verified = verify(
            evidence, pinned_roots=AWS_NITRO_ROOTS if reference is None else reference.pinned_roots, now=now
        )
    except KeyquorumError as error:
        return unverified(NITRO, error)
    claims = verified.claims()
    findings = [check_debug(verified), *check_can_bind(verified)]
    if reference is not None:
        findings, appraised = evaluate(verified, reference, now=now)
        claims["image"] = appraised.image
    findings += located(inventory, [HardwareId("nitro", verified.document.instance_id)], claims)
    if expected_report_data is not None:
        findings.append(check_report_data(verified, expected_report_data))
    return judged(verified.document.type, claims, findings)
