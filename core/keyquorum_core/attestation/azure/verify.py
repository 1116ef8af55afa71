"""The checks that Azure's evidence needs in addition to those of SEV-SNP or TDX (docs/spec/evidence-azure.md).

1. the hardware's report data is the digest of the paravisor's claims                       ``BINDING``
2. the paravisor asked for the report, at VMPL 0; a guest could name any key                ``VMPL``
3. the attestation key in the claims signed the quote, and the event log, if any, replays into PCR 0 … 7
                                               the reasons of :mod:`~keyquorum_core.attestation.tpm2.verify`
4. the reference values list PCR 2 and 9, and all listed PCRs have accepted values
                                            the reasons of :mod:`~keyquorum_core.attestation.tpm2.appraisal`
5. both the quote and the claims contain the binding of keys and challenge                  ``BINDING``

The attestation key stays the same when a VM starts on another host. Without check 5 on the claims, an old report could
therefore vouch for a chip and a TCB that the VM has left. The caller must verify the hardware's report itself.
"""

from __future__ import annotations

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, HclReport
from keyquorum_core.attestation.boot_pcrs import check_boot_pcrs
from keyquorum_core.attestation.findings import AppraisalFinding, finding, require, under
from keyquorum_core.attestation.sev_snp.report import parse_report
from keyquorum_core.attestation.tdx.quote import parse_quote
from keyquorum_core.attestation.tpm2 import appraisal
from keyquorum_core.attestation.tpm2.event_log import check_event_log
from keyquorum_core.attestation.tpm2.reference import Tpm2ReferenceValues
from keyquorum_core.attestation.tpm2.verify import VerifiedTpmQuote, qualifying_data, verify_parsed
from keyquorum_core.errors import Reason

_FIRMWARE_PCRS = 8  # the operating system extends higher PCRs without writing to the firmware's log
_TD_REPORT_DATA, _TD_INFO = slice(128, 192), 512


def check_claims(kind: str, hcl: HclReport, report: bytes) -> None:
    """Checks 1 and 2. ``report`` is the SEV-SNP report or the TDX quote. Raises :class:`KeyquorumError`."""
    if kind == AZ_SNP:
        snp = parse_report(report)
        signed = snp.report_data
        own = finding(
            snp.vmpl == 0,
            "vmpl",
            Reason.VMPL,
            "the paravisor did not ask for the report",
            expected="VMPL 0",
            actual=snp.vmpl,
        )
    else:
        td = parse_quote(report)
        signed = td.report_data
        info = b"".join(
            (
                td.attributes.to_bytes(8, "little"),
                td.xfam,
                td.mrtd,
                td.mrconfigid,
                td.mrowner,
                td.mrownerconfig,
                *td.rtmrs,
            )
        )
        own = finding(
            hcl.hardware_report[_TD_REPORT_DATA] == signed and hcl.hardware_report.startswith(info, _TD_INFO),
            "td_report",
            Reason.BINDING,
            "the TDX quote was not made from the paravisor's report",
            expected="the same report data and measurements",
            actual="other ones",
        )
    message = "the hardware did not sign the paravisor's claims, which name the vTPM's key"
    require([_equal("claims", message, hcl.report_data, signed), own])


def verify_vtpm(evidence: AzureEvidence) -> VerifiedTpmQuote:
    """Checks 1 to 3. Raises :class:`MalformedError` and :class:`RefusedError`."""
    check_claims(evidence.type, evidence.hcl, evidence.report)
    quote = verify_parsed(evidence.quote)
    if not evidence.event_log:
        return quote
    firmware = {index: value for index, value in quote.pcrs.items() if index < _FIRMWARE_PCRS}
    return quote._replace(events=check_event_log(evidence.event_log, quote.bank, firmware))


def evaluate(
    quote: VerifiedTpmQuote, reference: Tpm2ReferenceValues, now: int
) -> tuple[list[AppraisalFinding], appraisal.AppraisedTpm]:
    """Check 4."""
    listed = {index: value for index, value in quote.pcrs.items() if index in reference.pcrs}
    findings, appraised = appraisal.evaluate(quote._replace(pcrs=listed), reference, now=now)
    return under("vtpm", [check_boot_pcrs(reference.pcrs), *findings]), appraised


def check_binding(hcl: HclReport, quote: VerifiedTpmQuote, expected: bytes) -> list[AppraisalFinding]:
    """Check 5. ``expected`` are 64 bytes."""
    return [
        appraisal.check_binding(quote, qualifying_data(expected)),
        _equal(
            "user_data", "the hardware's report is not bound to these keys and this challenge", expected, hcl.user_data
        ),
    ]


def _equal(field: str, message: str, expected: bytes, actual: bytes) -> AppraisalFinding:
    return finding(expected == actual, field, Reason.BINDING, message, expected=expected.hex(), actual=actual.hex())
