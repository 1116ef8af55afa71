"""Decides whether a TPM 2.0 quote is acceptable (docs/spec/evidence-tpm2.md).

These are the checks. A custodian refuses at the first one that fails:

1. the AK was proven to be in a genuine TPM (:mod:`~keyquorum_core.attestation.tpm2.enrolment`), or the inventory lists
   it (:func:`check_enrolled`)                                                        ``PROVENANCE``
2. the quote selects exactly the bank and the PCRs in the reference values            ``MEASUREMENT``
3. each PCR has one of its accepted values, whose grace period, if any, has not ended; the values belong to one image,
   if the reference values list images                                                ``MEASUREMENT``
4. the version of the TPM's firmware is accepted, and its grace period, if any, has not ended
                                                                                      ``TCB``
5. there is an event log, if it is required                                           ``MEASUREMENT``
6. Secure Boot was on, if it is required                                              ``MEASUREMENT``
7. ``extraData`` equals the binding of keys and challenge (:func:`check_binding`)     ``BINDING``
8. the TPM's counters and clock went forward since the AK's last quote (:func:`begin`,
   :mod:`~keyquorum_core.attestation.tpm_counters`)                                  ``STALE``, ``PROVENANCE``

:func:`evaluate` makes checks 2 to 6. All members of the reference values except ``images`` are required.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from keyquorum_core.attestation.findings import AppraisalFinding, finding
from keyquorum_core.attestation.tpm2.reference import Tpm2Image, Tpm2ReferenceValues
from keyquorum_core.attestation.tpm2.verify import VerifiedTpmQuote
from keyquorum_core.attestation.tpm_counters import QuoteState, check_later
from keyquorum_core.errors import Reason
from keyquorum_core.times import moment

TPM2 = "tpm2"


@dataclass(frozen=True, slots=True)
class AppraisedTpm:
    """The facts from an appraisal. They count only if every finding passed."""

    ak: str
    """The attestation key's fingerprint, which identifies the machine in the inventory."""
    not_after: int | None
    """Unix seconds: when the first needed grace period ends. ``None`` if none was needed."""
    image: Tpm2Image | None = None
    """``None`` if the reference values list no images."""


def check_enrolled(verified: VerifiedTpmQuote, enrolled_aks: Collection[str]) -> AppraisalFinding:
    """Check 1. ``enrolled_aks`` are fingerprints in lower-case hex."""
    return finding(
        verified.ak.fingerprint in enrolled_aks,
        "ak",
        Reason.PROVENANCE,
        "the attestation key is not enrolled, so it may not be in a genuine TPM",
        expected=f"one of {len(enrolled_aks)} enrolled keys" if enrolled_aks else "an enrolled key, but there is none",
        actual=verified.ak.fingerprint,
        next_step="enrol the worker's TPM, or list its key in the inventory",
    )


def evaluate(
    verified: VerifiedTpmQuote, reference: Tpm2ReferenceValues, *, now: int
) -> tuple[list[AppraisalFinding], AppraisedTpm]:
    """Checks 2 to 6 at ``now`` (unix seconds)."""
    ends: list[int] = []
    version = verified.quote.firmware_version
    findings = [
        finding(
            verified.bank == reference.bank and verified.pcrs.keys() == reference.pcrs.keys(),
            "pcr_selection",
            Reason.MEASUREMENT,
            "the quote does not select the PCRs in the reference values",
            expected=f"{reference.bank.name}: {', '.join(map(str, sorted(reference.pcrs)))}",
            actual=f"{verified.bank.name}: {', '.join(map(str, sorted(verified.pcrs)))}",
        )
    ]
    for index, allowed in sorted(reference.pcrs.items()):
        value = verified.pcrs.get(index, b"")
        findings.append(
            finding(
                _open(allowed, value, now, ends),
                f"pcr.{index}",
                Reason.MEASUREMENT,
                f"PCR {index} does not have an accepted value",
                expected=" or ".join(
                    sorted(
                        each.hex() + ("" if end is None else f" until {moment(end)}") for each, end in allowed.items()
                    )[:4]
                ),
                actual=value.hex() or "not quoted",
            )
        )
    image = next((each for each in reference.images if each.pcrs.items() <= verified.pcrs.items()), None)
    if reference.images:
        # Otherwise the kernel of one image with the initrd of another would run without a role.
        findings.append(
            finding(
                image is not None,
                "image",
                Reason.MEASUREMENT,
                "the PCR values do not belong to one image",
                expected=" or ".join(each.name for each in reference.images[:4]),
                actual="no listed image" if image is None else image.name,
            )
        )
    versions = reference.firmware_versions
    findings += [
        finding(
            _open(versions, version, now, ends),
            "firmware_version",
            Reason.TCB,
            "the version of the TPM's firmware is not accepted",
            expected=" or ".join(
                sorted(
                    f"{each:016x}" + ("" if end is None else f" until {moment(end)}") for each, end in versions.items()
                )[:4]
            ),
            actual=f"{version:016x}",
        ),
        finding(
            not reference.event_log_required or verified.events is not None,
            "event_log",
            Reason.MEASUREMENT,
            "the reference values require an event log, but the evidence has none",
            expected="an event log" if reference.event_log_required else "an event log, or none",
            actual="none" if verified.events is None else f"{len(verified.events)} events",
        ),
        finding(
            not reference.secure_boot_required or verified.secure_boot is True,
            "secure_boot",
            Reason.MEASUREMENT,
            "UEFI Secure Boot was not on, or a UEFI debugger was attached",
            expected="on" if reference.secure_boot_required else "on or off",
            actual={True: "on", False: "off", None: "unknown"}[verified.secure_boot],
        ),
    ]
    return findings, AppraisedTpm(verified.ak.fingerprint, min(ends, default=None), image)


def _open[Value: (bytes, int)](allowed: Mapping[Value, int | None], value: Value, now: int, ends: list[int]) -> bool:
    """Whether a value is accepted at ``now``. Adds the end of its grace period, if any, to ``ends``."""
    if value not in allowed:
        return False
    end = allowed[value]
    if end is not None and now <= end:
        ends.append(end)
    return end is None or now <= end


def check_binding(verified: VerifiedTpmQuote, expected: bytes) -> AppraisalFinding:
    """Check 7: ``extraData`` equals ``expected``, which must not be empty.

    For a worker's evidence, ``expected`` is :func:`~keyquorum_core.attestation.tpm2.verify.qualifying_data` of the
    binding.
    """
    return finding(
        bool(expected) and hmac.compare_digest(verified.quote.extra_data, expected),
        "extra_data",
        Reason.BINDING,
        "the quote is not bound to these keys and this challenge",
        expected=expected.hex() or "a value that is not empty",
        actual=verified.quote.extra_data.hex(),
    )


def begin(previous: QuoteState | None, verified: VerifiedTpmQuote) -> QuoteState:
    """Check 8 for a worker's first quote. Returns the new state.

    ``previous`` is the state at the AK's last quote, and ``None`` only if there was none. Raises the errors of
    :func:`~keyquorum_core.attestation.tpm_counters.check_later`.
    """
    quote = verified.quote
    state = QuoteState(
        verified.ak.fingerprint, quote.reset_count, quote.restart_count, quote.clock, quote.firmware_version
    )
    if previous is not None:
        check_later(previous, state, clock_is_safe=quote.safe)
    return state
