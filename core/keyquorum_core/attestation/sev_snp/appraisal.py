"""Decides whether a genuine SEV-SNP report is acceptable (docs/spec/evidence.md).

:func:`evaluate` makes all of these checks except check 11, which :func:`check_binding` makes. A custodian refuses at
the first one that fails:

1. the guest policy does not allow debugging                                       ``DEBUG_ENABLED``
2. the guest policy does not allow a migration agent, which could move the guest to another chip
                                                                                   ``PROVENANCE``
3. the reference values name the root                                              ``ROOT_NOT_PINNED``
4. the VMPL is allowed                                                             ``VMPL``
5. the reported, committed and launch TCB are at least the product's minimum in every component, or at least the lower
   minimum of a current grace period; a product without a minimum is refused       ``TCB``
6. the platform has all required settings, and no setting that is not allowed; the guest policy and both mitigation
   vectors have all required bits                                                  ``PLATFORM``, ``TCB``
7. the measurement belongs to an image in the allowlist whose grace period, if any, has not ended
                                                                                   ``MEASUREMENT``
8. host data, ID key, author key and guest SVN are allowed for this image          ``MEASUREMENT``
9. the ARK's revocation list is present if it is required, and no list is too old  ``PROVENANCE``, ``STALE``
10. a VCEK signed the report, or the inventory lists its VLEK's provider           ``PROVENANCE``
11. the report data equals the binding of keys and challenge                       ``BINDING``
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator
from dataclasses import dataclass

from keyquorum_core.attestation.findings import AppraisalFinding, closest, finding, root_finding
from keyquorum_core.attestation.inventory import Inventory
from keyquorum_core.attestation.roles import Roles, common_roles
from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.attestation.sev_snp.bits import GUEST_POLICY, PLATFORM_INFO, POLICY_FLAGS, describe
from keyquorum_core.attestation.sev_snp.reference import SnpImage, SnpReferenceValues
from keyquorum_core.attestation.sev_snp.verify import VerifiedReport
from keyquorum_core.errors import Reason
from keyquorum_core.times import moment

SEV_SNP = "sev-snp"


@dataclass(frozen=True, slots=True)
class AppraisedReport:
    """The facts from an appraisal. They count only if every finding passed."""

    image: str
    """The measured image's name in the reference values. Empty if there is none."""
    not_after: int
    """Unix seconds: when the first certificate, revocation list or needed grace period ends."""
    roles: Roles = None
    """The roles that all matching images have."""


def check_debug(verified: VerifiedReport) -> AppraisalFinding:
    """Check 1."""
    return finding(
        not verified.report.debug_allowed,
        "policy.debug",
        Reason.DEBUG_ENABLED,
        "the guest policy lets the host read the guest's memory for debugging",
        expected="policy bit 19 zero",
        actual=f"{verified.report.policy:#x}",
    )


def check_binding(verified: VerifiedReport, expected: bytes) -> AppraisalFinding:
    """Check 11. ``expected`` are 64 bytes."""
    return finding(
        hmac.compare_digest(verified.report.report_data, expected),
        "report_data",
        Reason.BINDING,
        "the report is not bound to these keys and this challenge",
        expected=expected.hex(),
        actual=verified.report.report_data.hex(),
    )


def check_chip(verified: VerifiedReport, inventory: Inventory | None) -> AppraisalFinding:
    """Check 10."""
    return finding(
        not verified.report.shared_host or (inventory is not None and verified.hardware in inventory.machines),
        "chip_id",
        Reason.PROVENANCE,
        "a VLEK does not identify a chip, so the machine's location is unknown",
        expected="a VCEK, or a VLEK that the inventory lists as sev-snp-vlek",
        actual=verified.hardware,
    )


def evaluate(
    verified: VerifiedReport, reference: SnpReferenceValues, now: int, inventory: Inventory | None = None
) -> tuple[list[AppraisalFinding], AppraisedReport]:
    """Checks 1 to 10 on a genuine report at ``now`` (unix seconds)."""
    report = verified.report
    ends = [verified.not_after]
    findings = [
        check_debug(verified),
        finding(
            not report.migration_agent_allowed,
            "policy.migration_agent",
            Reason.PROVENANCE,
            "the guest policy allows a migration agent, which can move the guest to another chip",
            expected="policy bit 18 zero",
            actual=f"{report.policy:#x}",
        ),
        _root(verified, reference),
        finding(
            report.vmpl in reference.vmpl,
            "vmpl",
            Reason.VMPL,
            "the report was requested at a privilege level that is not allowed",
            expected=f"one of {sorted(reference.vmpl)}",
            actual=report.vmpl,
        ),
        *_tcb(verified, reference, now, ends),
        *check_bits(verified, reference),
    ]
    image, about = _image(verified, reference, now)
    findings += about
    if image is not None and image.until is not None:
        ends.append(image.until)
    findings += _revocation(verified, reference, now)
    if verified.revocation.issuers:
        ends.append(verified.revocation.issued_at + reference.max_revocation_age)
    findings.append(check_chip(verified, inventory))
    measured = [each for each in reference.images if each.measurement == report.measurement]
    roles = common_roles(each.roles for each in measured if all(found.ok for found in _compare(verified, each, now)))
    return findings, AppraisedReport("" if image is None else image.name, min(ends), roles)


def _root(verified: VerifiedReport, reference: SnpReferenceValues) -> AppraisalFinding:
    root = verified.endorsement.root
    allowed = reference.roots if root in AMD_ROOTS else reference.development_roots
    return root_finding(root, allowed)


def _tcb(
    verified: VerifiedReport, reference: SnpReferenceValues, now: int, ends: list[int]
) -> Iterator[AppraisalFinding]:
    """Check 5. Adds the end of the grace period to ``ends`` if one was needed."""
    product = verified.product
    minimum = reference.minimum_tcb.get(product)
    if minimum is None:
        yield finding(
            False,
            "tcb",
            Reason.TCB,
            "no minimum TCB is set for this product",
            expected=f"a minimum for one of {', '.join(reference.minimum_tcb)}",
            actual=product,
        )
        return
    tcbs = verified.tcbs()
    counted = ("reported", "committed", "launch")
    graces = [each for each in reference.tcb_grace if each.product is product]
    met = all(tcbs[which][name] >= level for which in counted for name, level in minimum.items())
    if not met:
        open_ones = [
            each
            for each in graces
            if now <= each.until
            and all(tcbs[which][name] >= level for which in counted for name, level in each.minimum.items())
        ]
        if open_ones:
            best = max(open_ones, key=lambda each: each.until)
            ends.append(best.until)
            minimum = best.minimum
    over = max((each.until for each in graces if each.until < now), default=None)
    for which in counted:
        for component, level in minimum.items():
            yield finding(
                tcbs[which][component] >= level,
                f"tcb.{which}.{component}",
                Reason.TCB,
                f"the {which} TCB is below the minimum in {component}"
                + ("" if over is None or met else f"; a grace period expired at {over}"),
                expected=f"at least {level}",
                actual=tcbs[which][component],
            )


def check_bits(verified: VerifiedReport, reference: SnpReferenceValues | None) -> Iterator[AppraisalFinding]:
    """Check 6. Without reference values, no bit is required, and each platform setting that has a name is allowed."""
    report = verified.report
    required = reference.platform_required if reference else 0
    allowed = reference.platform_allowed if reference else sum(PLATFORM_INFO.values())
    platform = f"{describe(report.platform_info, PLATFORM_INFO)} ({report.platform_info:#x})"
    yield finding(
        report.platform_info & required == required,
        "platform_info.required",
        Reason.PLATFORM,
        f"the platform lacks a setting that is required: {describe(required & ~report.platform_info, PLATFORM_INFO)}",
        expected=f"all of: {describe(required, PLATFORM_INFO)}",
        actual=platform,
    )
    yield finding(
        not report.platform_info & ~allowed,
        "platform_info.allowed",
        Reason.PLATFORM,
        f"the platform has a setting that is not allowed: {describe(report.platform_info & ~allowed, PLATFORM_INFO)}",
        expected=f"only some of: {describe(allowed, PLATFORM_INFO)}",
        actual=platform,
        next_step="if the setting is acceptable, add its name or number to platform_info in the reference values",
    )
    policy = reference.required_policy if reference else 0
    yield finding(
        report.policy & policy == policy,
        "policy.required",
        Reason.PLATFORM,
        f"the guest policy lacks a bit that is required: {describe(policy & ~report.policy, GUEST_POLICY)}",
        expected=f"all of: {describe(policy, GUEST_POLICY)}",
        actual=f"{describe(report.policy & POLICY_FLAGS, GUEST_POLICY)} ({report.policy:#x})",
        next_step="ask the host to launch the guest with this bit in its policy",
    )
    fixes = reference.required_mitigations.get(verified.product, 0) if reference else 0
    # A host could attack the guest first and apply the fix afterwards, so the vector at launch counts too.
    for when, vector in (("launch", report.launch_mitigations), ("current", report.current_mitigations)):
        yield finding(
            vector & fixes == fixes,
            f"mitigations.{when}",
            Reason.TCB,
            f"the {when} mitigation vector lacks a fix that is required: {describe(fixes & ~vector)}",
            expected=f"all of: {describe(fixes)}",
            actual=f"{describe(vector)} ({vector:#x})"
            if report.version >= 5
            else f"none: a report of version {report.version} has no mitigation vectors",
            next_step="ask the host to update its firmware, and then to start the guest again",
        )


def _image(
    verified: VerifiedReport, reference: SnpReferenceValues, now: int
) -> tuple[SnpImage | None, list[AppraisalFinding]]:
    """Checks 7 and 8. Returns the best match among the images with this measurement."""
    report = verified.report
    images = [each for each in reference.images if hmac.compare_digest(each.measurement, report.measurement)]
    if best := closest((image, _compare(verified, image, now)) for image in images):
        return best
    return None, [
        finding(
            False,
            "measurement",
            Reason.MEASUREMENT,
            "the launch measurement is not in the allowlist",
            expected=f"the measurement of one of {len(reference.images)} images: "
            + ", ".join(f"{each.name} {each.measurement.hex()}" for each in reference.images[:4]),
            actual=report.measurement.hex(),
        )
    ]


def _compare(verified: VerifiedReport, image: SnpImage, now: int) -> list[AppraisalFinding]:
    report = verified.report
    out = [
        finding(
            image.until is None or now <= image.until,
            "measurement",
            Reason.MEASUREMENT,
            f"the grace period of the image {image.name!r} has expired",
            expected=image.measurement.hex() + ("" if image.until is None else f", until {moment(image.until)}"),
            actual=f"{report.measurement.hex()}, at {moment(now)}"
            if image.until is not None
            else report.measurement.hex(),
        )
    ]
    for field, actual, allowed in (
        ("host_data", report.host_data, image.host_data),
        ("id_key_digest", report.id_key_digest, image.id_key_digests),
        ("author_key_digest", report.author_key_digest, image.author_key_digests),
    ):
        out.append(
            finding(
                actual in allowed,
                field,
                Reason.MEASUREMENT,
                f"the report's {field} is not allowed for the image {image.name!r}",
                expected=" or ".join(sorted(each.hex() for each in allowed)[:4]),
                actual=actual.hex(),
            )
        )
    out.append(
        finding(
            report.guest_svn >= image.minimum_guest_svn,
            "guest_svn",
            Reason.MEASUREMENT,
            f"the guest's security version is below the minimum for the image {image.name!r}",
            expected=f"at least {image.minimum_guest_svn}",
            actual=report.guest_svn,
        )
    )
    return out


def _revocation(verified: VerifiedReport, reference: SnpReferenceValues, now: int) -> Iterator[AppraisalFinding]:
    """Check 9. For each product, AMD publishes one list. The ARK signs it, and it lists revoked ASKs."""
    lists = verified.revocation
    yield finding(
        not reference.require_revocation or "ARK" in lists.issuers,
        "revocation",
        Reason.PROVENANCE,
        "the reference values require AMD's revocation list, but the endorsements do not contain it",
        expected="a list by the ARK" if reference.require_revocation else "any lists, or none",
        actual=", ".join(lists.issuers) or "none",
        next_step="add the product's CRL to the endorsements",
    )
    if lists.issuers:
        yield finding(
            now - lists.issued_at <= reference.max_revocation_age,
            "revocation.age",
            Reason.STALE,
            "the revocation list is too old",
            expected=f"issued at or after {moment(now - reference.max_revocation_age)}",
            actual=moment(lists.issued_at),
            next_step="fetch the current list from AMD",
        )
