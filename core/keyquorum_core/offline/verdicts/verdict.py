"""Judges a single file of evidence, without an evidence document, for people and for scripts.

It makes the same checks as a custodian, except those that need a challenge.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from keyquorum_core.attestation.findings import AppraisalFinding, attempt
from keyquorum_core.attestation.inventory import HardwareId, Inventory
from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.attestation.sev_snp import verify
from keyquorum_core.attestation.sev_snp.appraisal import SEV_SNP, check_binding, check_bits, check_debug, evaluate
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.sev_snp.selection import select_endorsements
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.offline.verdicts.evidence_files import read_snp_file


@dataclass(frozen=True, slots=True)
class EvidenceVerdict:
    """The result for one file of evidence. ``--json`` prints it."""

    type: str
    ok: bool
    """The evidence is genuine and acceptable."""
    verified: bool
    """The evidence is genuine."""
    reason: str
    """The reason code of the first check that failed; empty if ``ok``."""
    detail: str
    claims: Mapping[str, object] = field(default_factory=dict)
    """What the evidence says. Empty if it is not genuine."""
    checks: tuple[AppraisalFinding, ...] = ()
    """All checks with their expected and actual values. If the evidence is not genuine, only the check that found
    this."""

    def as_dict(self) -> dict[str, object]:
        return {
            "type": self.type,
            "ok": self.ok,
            "verified": self.verified,
            "reason": self.reason,
            "detail": self.detail,
            "claims": dict(self.claims),
        }

    def explained(self) -> dict[str, object]:
        """The same as :meth:`as_dict`, with all checks."""
        return self.as_dict() | {"checks": [each.as_dict() for each in self.checks]}


_GENUINE = AppraisalFinding("genuine", "evidence that verifies", "it verifies")


def unverified(kind: str, error: KeyquorumError) -> EvidenceVerdict:
    """The verdict on evidence that failed verification with ``error``.

    The evidence is genuine nevertheless if the error's details say ``verified`` = ``true``.
    """
    genuine = error.details.get("verified") == "true"
    found = AppraisalFinding(
        "genuine", error.expected or "evidence that verifies", error.actual or error.message, error
    )
    checks: tuple[AppraisalFinding, ...] = (found,)
    if genuine:
        checks = (_GENUINE, AppraisalFinding(str(error.reason).lower(), found.expected, found.actual, error))
    return EvidenceVerdict(kind, False, genuine, str(error.reason), str(error), {}, checks)


def judged(kind: str, claims: Mapping[str, object], findings: Sequence[AppraisalFinding]) -> EvidenceVerdict:
    """The verdict on genuine evidence with these findings."""
    checks = (_GENUINE, *findings)
    refusal = next((each.refusal for each in checks if each.refusal is not None), None)
    if refusal is None:
        return EvidenceVerdict(kind, True, True, "", "", claims, checks)
    return EvidenceVerdict(kind, False, True, str(refusal.reason), str(refusal), claims, checks)


def located(
    inventory: Inventory | None, hardware: Sequence[HardwareId], claims: dict[str, object]
) -> list[AppraisalFinding]:
    """Check that the hardware belongs to one machine in the inventory, and add the machine's facts to ``claims``.

    Without an inventory there are no findings.
    """
    if inventory is None:
        return []

    def find() -> str:
        machine = inventory.machine_of(hardware)
        claims["region"], claims["provider"] = machine.region, machine.provider
        claims["machine"], claims["model"], claims["owner"] = machine.name, machine.model, machine.owner
        return machine.name

    return [attempt("inventory", "hardware of one machine in the inventory", find)]


def judge_sev_snp(
    evidence: bytes,
    endorsements: Sequence[bytes],
    *,
    now: int,
    reference: SnpReferenceValues | None = None,
    inventory: Inventory | None = None,
    expected_report_data: bytes | None = None,
) -> EvidenceVerdict:
    """Judge a SEV-SNP report (raw, hex or JSON) with its endorsements (DER or PEM) at ``now``. Never raises.

    Without ``reference``, the roots are AMD's, and debugging must be off. With ``reference``, the report must meet all
    of it, for example the minimum TCB, the VMPL, the image and the platform. If they are given, ``inventory`` must list
    the chip, and the report must contain ``expected_report_data`` (64 bytes).
    """
    try:
        report, included = read_snp_file(evidence)
        verified = verify.verify(
            report,
            select_endorsements(report, [*endorsements, *included], now),
            pinned_roots=AMD_ROOTS if reference is None else reference.pinned_roots,
            now=now,
        )
    except KeyquorumError as error:
        return unverified(SEV_SNP, error)
    claims = verified.claims()
    findings = [check_debug(verified), *check_bits(verified, None)]
    if reference is not None:
        findings, appraised = evaluate(verified, reference, now, inventory)
        claims["image"] = appraised.image
    findings += located(inventory, [verified.hardware], claims)
    if expected_report_data is not None:
        findings.append(check_binding(verified, expected_report_data))
    return judged(SEV_SNP, claims, findings)
