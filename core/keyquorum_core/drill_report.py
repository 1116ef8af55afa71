"""The signed report of a drill: what was tested on a canary key, the measurements, and the result of each check.

The coordinator signs the report with its drill identity, which clients pin in their profile, and records the digest in
the ledger. A report cannot claim that a drill passed if its checks failed: :class:`DrillPart` and :class:`DrillReport`
raise an error for that, also when a report is read. Exact bytes: docs/spec/drill-report.md.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import (
    CUSTODIAN_ID,
    MAX_INTEGER,
    PRINCIPAL,
)
from keyquorum_core.encoding.record_fields import (
    Bool,
    Cluster,
    FieldKind,
    KeyId,
    Sha256,
    check_members,
    enum,
    integer,
    one_of,
    optional,
    read_members,
    records,
    sequence,
    text,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.errors import MalformedError, Reason

DRILL_REPORT_TYPE: Final = "application/vnd.keyquorum.drill-report.v1+json"
DRILL_ID: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)
ABOUT: Final = {
    "rotation": "the canary key is rotated while it is in use, and the old epoch is destroyed",
    "custodian-loss": "a custodian does not answer",
    "slow-custodian": "a custodian answers late",
    "lying-custodian": "a custodian gives wrong contributions, and commits to wrong seeds in a rotation",
    "repair": "a custodian loses its seeds and gets them back from the other holders",
    "restore": "a custodian's seeds are erased and restored from an encrypted backup",
    "revocation": "the operators revoke the drill's owner and then lift the revocation",
    "forged-evidence": "a worker requests a key with forged evidence",
    "split-view": "a log shows two different histories",
    "coordinator-loss": "a ceremony is interrupted, and a coordinator that starts continues it",
    "firmware": "a worker shows outdated firmware, a forged measurement and a revoked vendor key",
}
"""The kinds of drills and what each one tests."""
KINDS: Final = tuple(each for each in ABOUT if each != "firmware")
"""The parts of ``full``, in order. The format of reports fixes this list."""
FULL: Final = "full"
NAMES: Final = (*KINDS, FULL, "firmware")
"""Every drill that can be ordered."""
MAY_BE_SKIPPED: Final = frozenset({"revocation"})
"""Parts that a full drill may skip: they need operators who sign, and these may be absent."""
MAX_TEXT: Final = 400
MAX_CHECKS: Final = 64
MAX_MOMENTS: Final = 1000
_MAX_MS: Final = 7 * 24 * 3600 * 1000
_MAX_REPORT: Final = 700 << 10


class DrillOutcome(StrEnum):
    """How a drill, or one of its parts, ended."""

    PASSED = "passed"
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    """The drill was cancelled, or its coordinator stopped. The injected faults were undone."""
    SKIPPED = "skipped"
    """A part of a full drill that could not run this time. Its ``cause`` says why."""


def clip(text: str) -> str:
    """Make ``text`` fit into a report: one printable line of at most 400 characters."""
    line = " ".join("".join(c if c.isprintable() else " " for c in text).split())
    return line if len(line) <= MAX_TEXT else line[: MAX_TEXT - 1] + "…"


_LINE: Final = FieldKind(
    f"one printable line of at most {MAX_TEXT} characters",
    lambda value: isinstance(value, str) and clip(value) == value,
)
_MILLISECONDS: Final = integer(0, _MAX_MS)
_STEP: Final = text("[a-z]{2,16}")
_CUSTODIAN_OR_NONE: Final = text(f"({CUSTODIAN_ID.pattern})?")
# Only readers limit the number of a part's custodians.
_CUSTODIANS: Final = replace(sequence(text(CUSTODIAN_ID), MAX_INTEGER), read=sequence(text(CUSTODIAN_ID), 64).read)


@dataclass(frozen=True, slots=True)
class DrillCheck:
    """One check of a drill: what was checked, the expected result and the actual result."""

    what: Annotated[str, _LINE]
    expected: Annotated[str, _LINE]
    actual: Annotated[str, _LINE]
    passed: Bool

    def __post_init__(self) -> None:
        check_members(self, "check of a drill")
        if not self.what:
            raise _bad("a check does not say what it checked", "a text", "")


@dataclass(frozen=True, slots=True)
class DrillPart:
    """The result of one kind of drill.

    Times are in milliseconds. ``at_ms`` counts from the start of the whole drill. ``detect_ms`` and ``recover_ms`` say
    how long it took until the fault was noticed and until the cluster recovered, as docs/spec/drill-report.md defines
    for each kind. They are None if that did not happen. The fault was injected at ``custodians``. ``reason`` and
    ``cause`` say what stopped the drill, or why it was skipped.

    Raises :class:`MalformedError` if the outcome contradicts the checks. A part can only have passed if it has checks,
    all of them passed, and there is no cause.
    """

    kind: Annotated[str, one_of(ABOUT)]
    at_ms: Annotated[int, _MILLISECONDS]
    duration_ms: Annotated[int, _MILLISECONDS]
    outcome: Annotated[DrillOutcome, enum(DrillOutcome)]
    custodians: Annotated[tuple[str, ...], _CUSTODIANS] = ()
    detect_ms: Annotated[int | None, optional(_MILLISECONDS)] = None
    recover_ms: Annotated[int | None, optional(_MILLISECONDS)] = None
    reason: Annotated[str, text("(?:[A-Z][A-Z0-9_]{1,39})?")] = ""
    cause: Annotated[str, _LINE] = ""
    checks: Annotated[tuple[DrillCheck, ...], records(DrillCheck, MAX_CHECKS)] = ()

    def __post_init__(self) -> None:
        check_members(self, "part of a drill")
        sound = bool(self.checks) and all(each.passed for each in self.checks) and not (self.reason or self.cause)
        if self.outcome is DrillOutcome.PASSED and not sound:
            raise _bad("a part claims to have passed, but did not", "only passed checks, and no cause", self.kind)
        if self.outcome is DrillOutcome.FAILED and sound:
            raise _bad("a part claims to have failed, but passed", "a failed check or a cause", self.kind)
        if self.outcome is DrillOutcome.SKIPPED and (self.checks or not self.cause):
            raise _bad("a skipped part has checks or no cause", "no checks, and a cause", self.kind)

    def as_json(self) -> dict[str, object]:
        return write_members(self)

    @classmethod
    def read(cls, value: object) -> DrillPart:
        return read_members(cls, Fields(value, "part of a drill"))


@dataclass(frozen=True, slots=True)
class Moment:
    """One entry of the timeline. ``step`` is start, inject, detect, recover, undo, check, note or done."""

    at_ms: Annotated[int, _MILLISECONDS]
    kind: Annotated[str, one_of(NAMES)]
    step: Annotated[str, _STEP]
    custodian: Annotated[str, _CUSTODIAN_OR_NONE]
    text: Annotated[str, _LINE]

    def __post_init__(self) -> None:
        check_members(self, "moment of a drill")


@dataclass(frozen=True, slots=True)
class DrillReport(SignedRecord):
    """The report of a whole drill.

    ``kind`` is one of :data:`NAMES`. ``started_at`` is in Unix seconds. ``roster_sha256`` is the digest of
    the roster at that time. A drill passed if every part passed. In a full drill, the parts in :data:`MAY_BE_SKIPPED`
    may be skipped.

    Raises :class:`MalformedError` if the outcome does not follow from the parts, if a part was skipped that must not
    be, or if the timeline has no entry for a part that passed.
    """

    NAME: ClassVar[str] = "drill report"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (DRILL_REPORT_TYPE,)

    drill_id: Annotated[str, text(DRILL_ID)]
    kind: Annotated[str, one_of(NAMES)]
    cluster: Cluster
    coordinator: Annotated[str, text(PRINCIPAL)]
    key_id: KeyId
    roster_sha256: Sha256
    started_at: Annotated[int, integer(1)]
    duration_ms: Annotated[int, _MILLISECONDS]
    outcome: Annotated[DrillOutcome, enum(DrillOutcome)]
    parts: Annotated[tuple[DrillPart, ...], records(DrillPart, len(KINDS))]
    timeline: Annotated[tuple[Moment, ...], records(Moment, MAX_MOMENTS)]

    def __post_init__(self) -> None:
        check_members(self, "drill report")
        if list(self.timeline) != sorted(self.timeline, key=lambda each: each.at_ms):
            raise _bad("the timeline is out of order", "entries in order of time", "another order")
        kinds = [part.kind for part in self.parts]
        wanted = list(KINDS) if self.kind == FULL else [self.kind]
        if self.outcome is DrillOutcome.INTERRUPTED:
            wanted = wanted[: len(kinds)]
        if kinds != wanted:
            raise _bad("these are not the parts of this kind of drill", ", ".join(wanted), ", ".join(kinds))
        skipped = {part.kind for part in self.parts if part.outcome is DrillOutcome.SKIPPED}
        if skipped - (MAY_BE_SKIPPED if self.kind == FULL else frozenset()):
            raise _bad(
                "a part was skipped", f"only {', '.join(MAY_BE_SKIPPED)} skipped, in a full drill", sorted(skipped)
            )
        told = {moment.kind for moment in self.timeline}
        untold = [part.kind for part in self.parts if part.outcome is DrillOutcome.PASSED and part.kind not in told]
        if untold:
            raise _bad("a part passed, but the timeline does not mention it", "entries for each", ", ".join(untold))
        if self.outcome is not DrillOutcome.INTERRUPTED and self.outcome is not self.outcome_of(self.parts):
            raise _bad("the outcome does not follow from the parts", self.outcome_of(self.parts), self.outcome)

    @staticmethod
    def outcome_of(parts: tuple[DrillPart, ...]) -> DrillOutcome:
        """The outcome that follows from the parts: ``passed`` or ``failed``."""
        outcomes = {part.outcome for part in parts}
        return (
            DrillOutcome.PASSED
            if DrillOutcome.PASSED in outcomes <= {DrillOutcome.PASSED, DrillOutcome.SKIPPED}
            else DrillOutcome.FAILED
        )

    @property
    def passed(self) -> bool:
        """Whether the outcome is ``PASSED``."""
        return self.outcome is DrillOutcome.PASSED

    @property
    def digest(self) -> str:
        """The SHA-256 digest of the payload in lower-case hex, as in the ledger entry that records the report."""
        return hashlib.sha256(self.payload()).hexdigest()

    def as_json(self) -> dict[str, object]:
        """The report as JSON values, with its format's version."""
        return {**write_members(self), "v": 1}

    def payload(self) -> bytes:
        """The bytes to sign: RFC 8785 JSON."""
        return jcs.dumps(self.as_json())

    @classmethod
    def parse(cls, data: bytes) -> DrillReport:
        """Read the output of :meth:`payload`. Raises :class:`MalformedError` for anything else."""
        fields = canonical(data, "drill report", _MAX_REPORT)
        fields.integer("v", 1, 1)
        return read_members(cls, fields)


def _bad(what: str, expected: object, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"drill report: {what}", expected=expected, actual=ascii(str(actual)[:80]))
