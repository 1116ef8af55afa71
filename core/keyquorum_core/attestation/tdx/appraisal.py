"""Decides whether a genuine TDX quote is acceptable (docs/spec/evidence-tdx.md).

:func:`evaluate` makes all of these checks except check 9. A custodian refuses at the first one that fails:

1. attributes: debugging, profiling and migration are off, SEPT_VE_DISABLE is on, there is no service TD, and all set
   attributes are known              ``DEBUG_ENABLED``, ``UNSUPPORTED``, ``MEASUREMENT``, ``PROVENANCE``
2. the reference values name the root; a development root must be in ``development_roots``
                                                                                     ``ROOT_NOT_PINNED``
3. the collateral is not older than ``max_collateral_age``                                      ``STALE``
4. the TCB evaluation data number is at least the minimum                                         ``TCB``
5. the launch TCB, the current TCB and the QE have the status ``UpToDate``, or one with a current exception
                                                                                                  ``TCB``
6. each advisory has a current exception                                                          ``TCB``
7. the event log, if there is one, replays into RTMR0–3                      ``MALFORMED``, ``MEASUREMENT``
8. MRTD, RTMR0–3 and MRCONFIGID belong to the same image in the allowlist, whose grace period, if any, has not ended
                                                                                          ``MEASUREMENT``
9. the report data equals the binding of keys and challenge (:func:`check_binding`)          ``BINDING``
10. the PPID is not zero, so that it identifies the platform                              ``PROVENANCE``

With ``allow_sept_ve`` in the reference values, SEPT_VE_DISABLE can be off.

All their other members are required. Only the list of exceptions and one of the two lists of roots can be
empty, and an empty list accepts less. The reference values must list a value for every register, also for one that was
never extended: its value is 48 zero bytes.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator
from dataclasses import dataclass

from keyquorum_core.attestation.findings import AppraisalFinding, attempt, closest, finding, require, root_finding
from keyquorum_core.attestation.roles import Roles, common_roles
from keyquorum_core.attestation.tdx.event_log import check_event_log
from keyquorum_core.attestation.tdx.quote import RTMR_COUNT
from keyquorum_core.attestation.tdx.reference import TdxImage, TdxReferenceValues
from keyquorum_core.attestation.tdx.verify import PPID_BYTES, VerifiedTdxQuote, check_attributes
from keyquorum_core.errors import Reason
from keyquorum_core.times import moment

TDX = "tdx"
UP_TO_DATE = "UpToDate"


@dataclass(frozen=True, slots=True)
class AppraisedQuote:
    """The facts from an appraisal. They count only if every finding passed."""

    image: str
    """The measured image's name in the reference values. Empty if there is none."""
    hardware_id: str
    """The PPID (16 bytes, in hex), which identifies the machine in the inventory."""
    used_exceptions: tuple[str, ...]
    not_after: int
    """Unix seconds: when the collateral expires or becomes too old, or the first needed exception or grace period
    ends."""
    roles: Roles = None
    """The roles that all matching images have."""


def appraise(
    verified: VerifiedTdxQuote,
    reference: TdxReferenceValues,
    *,
    expected_report_data: bytes,
    now: int,
    event_log: bytes | None = None,
) -> AppraisedQuote:
    """Make all checks on a genuine quote at ``now`` (unix seconds). ``expected_report_data`` has 64 bytes.

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    findings, appraised = evaluate(verified, reference, now=now, event_log=event_log)
    require([*findings, check_binding(verified, expected_report_data)])
    return appraised


def evaluate(
    verified: VerifiedTdxQuote, reference: TdxReferenceValues, *, now: int, event_log: bytes | None = None
) -> tuple[list[AppraisalFinding], AppraisedQuote]:
    """Make all checks except check 9."""
    used: dict[str, int] = {}
    stale_after = verified.collateral_issued_at + reference.max_collateral_age
    allowed = reference.development_roots if verified.development else reference.roots
    findings = [
        about_attributes(verified, allow_sept_ve=reference.allow_sept_ve),
        root_finding(verified.root, allowed),
        finding(
            now <= stale_after,
            "collateral.age",
            Reason.STALE,
            "the collateral is too old",
            expected=f"issued at or after {moment(now - reference.max_collateral_age)}",
            actual=moment(verified.collateral_issued_at),
            next_step="fetch new collateral",
        ),
        finding(
            verified.tcb_evaluation_data_number >= reference.minimum_tcb_evaluation_data_number,
            "tcb_evaluation_data_number",
            Reason.TCB,
            "the collateral is from a TCB recovery that is too old",
            expected=f"TCB evaluation data number at least {reference.minimum_tcb_evaluation_data_number}",
            actual=verified.tcb_evaluation_data_number,
        ),
        *_tcb(verified, reference, now, used),
    ]
    if event_log is not None:
        findings.append(about_log(verified, event_log))
    image, about = _image(verified, reference, now)
    findings += about
    findings.append(
        finding(
            len(verified.ppid) == PPID_BYTES and any(verified.ppid),
            "ppid",
            Reason.PROVENANCE,
            "the quote does not identify its platform",
            expected=f"a PPID of {PPID_BYTES} bytes, not zero",
            actual=verified.ppid.hex(),
        )
    )
    ends = [verified.not_after, stale_after, *used.values()]
    if image is not None and image.until is not None:
        ends.append(image.until)
    name = "" if image is None else image.name
    measured = [each for each in reference.images if each.mrtd == verified.quote.mrtd]
    roles = common_roles(each.roles for each in measured if all(found.ok for found in _compare(verified, each, now)))
    return findings, AppraisedQuote(name, verified.ppid.hex(), tuple(used), min(ends), roles)


def about_attributes(verified: VerifiedTdxQuote, *, allow_sept_ve: bool = False) -> AppraisalFinding:
    """Check 1."""

    def check() -> str:
        check_attributes(verified.quote, allow_sept_ve=allow_sept_ve)
        return ", ".join(verified.quote.names_of_attributes()) or "none"

    needed = "" if allow_sept_ve else "SEPT_VE_DISABLE, and "
    return attempt("td_attributes", f"{needed}no debugging, migration or service TD", check)


def about_log(verified: VerifiedTdxQuote, event_log: bytes) -> AppraisalFinding:
    """Check 7."""
    return attempt(
        "event_log",
        "a log that replays into RTMR0–3",
        lambda: f"a log of {len(check_event_log(verified.quote, event_log))} events that does",
    )


def check_binding(verified: VerifiedTdxQuote, expected: bytes) -> AppraisalFinding:
    """Check 9. ``expected`` are 64 bytes."""
    return finding(
        hmac.compare_digest(verified.quote.report_data, expected),
        "report_data",
        Reason.BINDING,
        "the quote is not bound to these keys and this challenge",
        expected=expected.hex(),
        actual=verified.quote.report_data.hex(),
    )


def _tcb(
    verified: VerifiedTdxQuote, reference: TdxReferenceValues, now: int, used: dict[str, int]
) -> Iterator[AppraisalFinding]:
    """Checks 5 and 6. Adds the exceptions that were needed to ``used``, with their ends."""
    current = verified.current_tcb_status or verified.tcb_status  # a TD 1.0 body contains only the launch TCB
    exceptions = {each.name: each.until for each in reference.tcb_exceptions}
    statuses = [("platform", verified.tcb_status), ("current", current), ("QE", verified.qe_status)]
    for which, name in (
        *((f"{which} TCB status", status) for which, status in statuses),
        *(("advisory", each) for each in verified.advisory_ids),
    ):
        if name == UP_TO_DATE and which != "advisory":
            yield AppraisalFinding(f"tcb.{which}", UP_TO_DATE, name)
            continue
        end = exceptions.get(name)
        if end is not None and now <= end:
            used[name] = end
        yield finding(
            end is not None and now <= end,
            f"tcb.{which}",
            Reason.TCB,
            f"the {which} is not accepted" + ("" if end is None else f"; its exception expired at {moment(end)}"),
            expected=f"{UP_TO_DATE} and no advisories, or an exception for {name}",
            actual=name,
        )


def _image(
    verified: VerifiedTdxQuote, reference: TdxReferenceValues, now: int
) -> tuple[TdxImage | None, list[AppraisalFinding]]:
    """Check 8. Returns the best match among the images with this MRTD."""
    images = [each for each in reference.images if hmac.compare_digest(each.mrtd, verified.quote.mrtd)]
    if best := closest((image, list(_compare(verified, image, now))) for image in images):
        return best
    return None, [
        finding(
            False,
            "MRTD",
            Reason.MEASUREMENT,
            "MRTD does not match an image in the allowlist",
            expected=f"the MRTD of one of {len(reference.images)} images: "
            + ", ".join(f"{each.name} {each.mrtd.hex()}" for each in reference.images[:4]),
            actual=verified.quote.mrtd.hex(),
        )
    ]


def _compare(verified: VerifiedTdxQuote, image: TdxImage, now: int) -> Iterator[AppraisalFinding]:
    quote = verified.quote
    yield finding(
        image.until is None or now <= image.until,
        "MRTD",
        Reason.MEASUREMENT,
        f"the grace period of the image {image.name!r} has expired",
        expected=image.mrtd.hex() + ("" if image.until is None else f", until {moment(image.until)}"),
        actual=quote.mrtd.hex() + ("" if image.until is None else f", at {moment(now)}"),
    )
    registers = [(f"RTMR{index}", quote.rtmrs[index], image.rtmrs[index]) for index in range(RTMR_COUNT)]
    for name, actual, allowed in (*registers, ("MRCONFIGID", quote.mrconfigid, image.mrconfigid)):
        yield finding(
            actual in allowed,
            name,
            Reason.MEASUREMENT,
            f"{name} does not match the image {image.name!r}",
            expected=" or ".join(sorted(each.hex() for each in allowed)[:4]),
            actual=actual.hex(),
        )
