"""Decides whether a genuine AWS Nitro document is acceptable (docs/spec/evidence-nitro.md).

:func:`appraise` makes these checks, and refuses if one fails:

1. PCR0, PCR1 and PCR2 are not zero; in debug mode, an enclave's PCRs are zero                ``DEBUG_ENABLED``
2. the document can bind keys: ``public_key`` and ``nonce`` are present and not empty                ``BINDING``
3. the reference values name the root; a development root must be in ``development_roots``   ``ROOT_NOT_PINNED``
4. the document is not older than ``max_document_age``                                                 ``STALE``
5. all PCRs that are listed for an image in the allowlist have the listed values, and the image's grace period, if any,
   has not ended; the image of a NitroTPM lists PCR 2 and 9                                          ``MEASUREMENT``
6. the module id contains the instance id, by which the inventory identifies the machine          ``PROVENANCE``
7. ``public_key`` is the report data, and ``nonce`` is the challenge                                 ``BINDING``

Before these, the document must have the type of the reference values: enclave or NitroTPM (``EVIDENCE_TYPE``).

The Nitro Security Module accepts at most 1024 bytes as ``public_key``, and a hybrid public key is larger. So
``public_key`` contains the 64 bytes of :func:`~keyquorum_core.attestation.binding.report_data`, which commit to both
public keys, the challenge and the GPU evidence. ``nonce`` contains the 32 bytes of the challenge. ``user_data`` is
ignored.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator
from dataclasses import dataclass

from keyquorum_core.attestation.boot_pcrs import check_boot_pcrs
from keyquorum_core.attestation.findings import AppraisalFinding, finding, require, root_finding
from keyquorum_core.attestation.nitro.reference import REQUIRED_PCRS, NitroImage, NitroReferenceValues
from keyquorum_core.attestation.nitro.verify import VerifiedDocument
from keyquorum_core.attestation.roles import Roles, common_roles
from keyquorum_core.errors import Reason
from keyquorum_core.times import moment

NITRO = "nitro"


@dataclass(frozen=True, slots=True)
class AppraisedDocument:
    """The facts from an appraisal. They count only if every finding passed."""

    image: str
    """The measured image's name in the reference values. Empty if there is none."""
    hardware_id: str
    """The EC2 instance id, which identifies the machine in the inventory."""
    not_after: int
    """Unix seconds: when the first certificate or needed grace period ends, or the document becomes too old."""
    roles: Roles = None
    """The roles that all matching images have."""


def appraise(
    verified: VerifiedDocument,
    reference: NitroReferenceValues,
    *,
    expected_report_data: bytes,
    challenge: bytes,
    now: int,
) -> AppraisedDocument:
    """Appraise a genuine document at ``now`` (unix seconds).

    ``expected_report_data`` has 64 bytes, and ``challenge`` has 32.

    Raises :class:`RefusedError` with the reasons in the module's list.
    """
    findings, appraised = evaluate(verified, reference, now=now)
    require([*findings, check_report_data(verified, expected_report_data), check_challenge(verified, challenge)])
    return appraised


def evaluate(
    verified: VerifiedDocument, reference: NitroReferenceValues, *, now: int
) -> tuple[list[AppraisalFinding], AppraisedDocument]:
    """Make all checks except check 7, which needs the worker's keys and challenge."""
    document = verified.document
    allowed = reference.development_roots if verified.development else reference.roots
    stale_after = document.timestamp + reference.max_document_age
    image, about = _image(verified, reference, now)
    findings = [
        finding(
            document.tpm == reference.tpm,
            "type",
            Reason.EVIDENCE_TYPE,
            "the documents of enclaves and of NitroTPMs cannot replace each other",
            expected="nitro-tpm" if reference.tpm else NITRO,
            actual=document.type,
        ),
        check_debug(verified),
        *check_can_bind(verified),
        root_finding(verified.root, allowed),
        finding(
            now <= stale_after,
            "timestamp",
            Reason.STALE,
            "the document is too old",
            expected=f"made at or after {moment(now - reference.max_document_age)}",
            actual=moment(document.timestamp),
        ),
        *about,
        finding(
            bool(document.instance_id),
            "module_id",
            Reason.PROVENANCE,
            "the document does not identify its instance",
            expected="a module id i-…-enc… or i-…-tpm…",
            actual=document.module_id,
        ),
    ]
    ends = [verified.not_after, stale_after]
    if image is not None and image.until is not None:
        ends.append(image.until)
    matching = [each for each in reference.images if all(found.ok for found in _compare(verified, each, now))]
    roles = common_roles(each.roles for each in matching)
    return findings, AppraisedDocument("" if image is None else image.name, document.instance_id, min(ends), roles)


def check_debug(verified: VerifiedDocument) -> AppraisalFinding:
    """Check 1."""
    zero = next((index for index in REQUIRED_PCRS if not any(verified.document.pcrs[index])), None)
    return finding(
        zero is None,
        "debug",
        Reason.DEBUG_ENABLED,
        "the enclave runs in debug mode: the parent instance can read its console, and the image is not measured",
        expected="PCR0, PCR1 and PCR2 that are not zero",
        actual="none is zero" if zero is None else f"PCR{zero} is zero",
    )


def check_can_bind(verified: VerifiedDocument) -> Iterator[AppraisalFinding]:
    """Check 2."""
    for name, value in (("public_key", verified.document.public_key), ("nonce", verified.document.nonce)):
        yield finding(
            bool(value),
            name,
            Reason.BINDING,
            f"the document has no {name}, so it cannot be bound to a key and a challenge",
            expected=f"the {name} that the enclave gave to the Nitro Security Module",
            actual="null" if value is None else f"{len(value)} bytes",
        )


def check_report_data(verified: VerifiedDocument, expected: bytes) -> AppraisalFinding:
    """The first half of check 7. ``expected`` are 64 bytes."""
    actual = verified.document.public_key or b""
    return finding(
        hmac.compare_digest(actual, expected) and bool(expected),
        "public_key.binding",
        Reason.BINDING,
        "the document is not bound to these keys and this challenge",
        expected=expected.hex(),
        actual=actual.hex(),
    )


def check_challenge(verified: VerifiedDocument, challenge: bytes) -> AppraisalFinding:
    """The second half of check 7. ``challenge`` are 32 bytes."""
    actual = verified.document.nonce or b""
    return finding(
        hmac.compare_digest(actual, challenge) and bool(challenge),
        "nonce.binding",
        Reason.BINDING,
        "the document is for another challenge",
        expected=challenge.hex(),
        actual=actual.hex(),
    )


def _image(
    verified: VerifiedDocument, reference: NitroReferenceValues, now: int
) -> tuple[NitroImage | None, list[AppraisalFinding]]:
    """Check 5. Returns the image that matches best, with its findings."""
    best: tuple[int, NitroImage, list[AppraisalFinding]] | None = None
    for image in reference.images:
        findings = list(_compare(verified, image, now))
        wrong = sum(not each.ok for each in findings)
        if best is None or wrong < best[0]:
            best = wrong, image, findings
    if best is not None:
        return best[1], best[2]
    return None, [finding(False, "image", Reason.MEASUREMENT, "no image is listed", expected="an image", actual="none")]


def _compare(verified: VerifiedDocument, image: NitroImage, now: int) -> Iterator[AppraisalFinding]:
    if verified.document.tpm:
        yield check_boot_pcrs(image.pcrs)
    for index, value in sorted(image.pcrs.items()):
        actual = verified.document.pcrs.get(index)
        yield finding(
            actual is not None and hmac.compare_digest(actual, value),
            f"PCR{index}",
            Reason.MEASUREMENT,
            f"PCR{index} does not match an image in the allowlist",
            expected=f"{value.hex()} for {image.name}",
            actual="none" if actual is None else actual.hex(),
        )
    if image.until is not None:
        yield finding(
            now <= image.until,
            "image.until",
            Reason.MEASUREMENT,
            f"the grace period of the image {image.name!r} has expired",
            expected=f"at or before {moment(image.until)}",
            actual=moment(now),
        )
