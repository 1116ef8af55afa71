"""Judges a single TPM quote, as :mod:`~keyquorum_core.offline.verdicts.verdict` does for SEV-SNP."""

from __future__ import annotations

from collections.abc import Collection

from keyquorum_core.attestation.findings import attempt
from keyquorum_core.attestation.inventory import HardwareId, Inventory
from keyquorum_core.attestation.tpm2.appraisal import (
    TPM2,
    begin,
    check_binding,
    check_enrolled,
    evaluate,
)
from keyquorum_core.attestation.tpm2.reference import Tpm2ReferenceValues
from keyquorum_core.attestation.tpm2.verify import MAX_EVIDENCE_BYTES, Tpm2Evidence, qualifying_data, verify_parsed
from keyquorum_core.attestation.tpm_counters import QuoteState
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.offline.verdicts.verdict import EvidenceVerdict, judged, located, unverified


def read_evidence(data: bytes) -> Tpm2Evidence:
    """Read a worker's JSON, or that of Confidential Containers. Raises the errors of :meth:`Tpm2Evidence.parse`."""
    fields = Fields(loads(data, "TPM evidence", max_bytes=MAX_EVIDENCE_BYTES, max_depth=3), "TPM evidence")
    if "tpm_quote" not in fields:
        return Tpm2Evidence.parse(data)
    key, quote = fields.text("ak_public", max_length=2048), fields.object("tpm_quote")
    message, signature = (quote.base64(name, max_bytes=1024) for name in ("message", "signature"))
    pcrs = dict(enumerate(quote.hexes("pcrs", 32, max_items=24)))
    quote.done()
    fields.done()
    return Tpm2Evidence(key, message, signature, "sha256", pcrs)


def judge_tpm2(
    evidence: bytes,
    *,
    now: int,
    enrolled_aks: Collection[str],
    reference: Tpm2ReferenceValues | None = None,
    inventory: Inventory | None = None,
    expected_report_data: bytes | None = None,
    previous: QuoteState | None = None,
) -> EvidenceVerdict:
    """Judge evidence in JSON. Never raises. ``now`` is only used for grace periods.

    The attestation key (AK) must be in ``enrolled_aks`` (SHA-256 of SubjectPublicKeyInfo in hex) or in ``inventory``.
    If they are given, the quote must meet ``reference``, and its counters must fit ``previous``, the state at the AK's
    last quote. ``extraData`` must equal ``expected_report_data``, or its first half if it has 64 bytes, because a TPM
    cannot sign all of them.
    """
    try:
        verified = verify_parsed(read_evidence(evidence))
    except KeyquorumError as error:
        return unverified(TPM2, error)
    claims = verified.claims()
    hardware = HardwareId("tpm2", verified.ak.fingerprint)
    listed = inventory is not None and hardware in inventory.machines
    findings = [check_enrolled(verified, [hardware.id] if listed else enrolled_aks)]
    if listed:
        findings += located(inventory, [hardware], claims)
    if reference is not None:
        findings += evaluate(verified, reference, now=now)[0]
    if expected_report_data is not None:
        half = qualifying_data(expected_report_data)
        fits = len(expected_report_data) == 64 and len(verified.quote.extra_data) == len(half)
        findings.append(check_binding(verified, half if fits else expected_report_data))
    if previous is not None:

        def counters() -> str:
            state = begin(previous, verified)
            return f"clock {state.clock} ms, reset {state.reset_count}, restart {state.restart_count}"

        findings.append(attempt("counters", "counters and a clock that go forward", counters))
    return judged(TPM2, claims, findings)
