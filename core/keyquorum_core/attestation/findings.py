"""The result of each check in an appraisal: the field, the expected and the actual value.

An appraisal is a list of findings. A custodian refuses at the first failed one (:func:`require`).
``keyquorum attest verify --explain`` shows all of them, so that a user sees every difference at once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError


@dataclass(frozen=True, slots=True)
class AppraisalFinding:
    """The result of one check. ``refusal`` is the error if the check failed, and ``None`` if it passed."""

    field: str
    expected: str
    actual: str
    refusal: KeyquorumError | None = None

    @property
    def ok(self) -> bool:
        return self.refusal is None

    def as_dict(self) -> dict[str, object]:
        """For ``--json``."""
        return {
            "field": self.field,
            "expected": self.expected,
            "actual": self.actual,
            "ok": self.ok,
            "reason": "" if self.refusal is None else str(self.refusal.reason),
        }


def finding(
    ok: bool,
    field: str,
    reason: Reason,
    message: str,
    *,
    expected: object,
    actual: object,
    next_step: str = "",
    details: Mapping[str, str] | None = None,
) -> AppraisalFinding:
    """The finding for a check that passed if ``ok``. The other arguments make the error if it failed."""
    refusal = None
    if not ok:
        refusal = RefusedError(reason, message, expected=expected, actual=actual, next_step=next_step, details=details)
    return AppraisalFinding(field, str(expected), str(actual), refusal)


def root_finding(root: str, allowed: Collection[str], field: str = "root") -> AppraisalFinding:
    """The finding for the check that the reference values name the root of genuine evidence."""
    return finding(
        root in allowed,
        field,
        Reason.ROOT_NOT_PINNED,
        "the reference values do not name this root",
        expected=", ".join(sorted(allowed)) or "no root of this kind is accepted",
        actual=root,
    )


def closest[Image](
    compared: Iterable[tuple[Image, list[AppraisalFinding]]],
) -> tuple[Image, list[AppraisalFinding]] | None:
    """The first of the images with the fewest failed findings, and its findings. ``None`` if there is no image."""
    return min(compared, key=lambda pair: sum(not each.ok for each in pair[1]), default=None)


def attempt(field: str, expected: str, check: Callable[[], str]) -> AppraisalFinding:
    """The finding for a check that raises if it fails, and otherwise returns the actual value."""
    try:
        return AppraisalFinding(field, expected, check())
    except KeyquorumError as error:
        return AppraisalFinding(field, error.expected or expected, error.actual or error.message, error)


def under(name: str, findings: Iterable[AppraisalFinding]) -> list[AppraisalFinding]:
    """The findings about one part of the evidence, with the part's name before each field."""
    return [AppraisalFinding(f"{name}.{each.field}", each.expected, each.actual, each.refusal) for each in findings]


def require(findings: Iterable[AppraisalFinding]) -> None:
    """Raises the error of the first finding that failed."""
    for each in findings:
        if each.refusal is not None:
            raise each.refusal
