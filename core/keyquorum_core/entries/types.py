"""The types of ledger leaves. A leaf is a small JSON object of digests, numbers and fixed words.

No leaf names a person, an owner or a file. An owner appears as the digest of its public identity, a document as the
digest of its bytes. Leaves are RFC 8785 JSON with a ``type`` and the ``version`` of that type; readers refuse versions
that they do not know. Only ``release.intent`` (:mod:`keyquorum_core.release.protocol`) has no version. Exact members:
docs/spec/leaves.md.

Digests are lower-case hex SHA-256, or :data:`NOTHING` where the thing to hash is missing. Times are unix seconds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields
from typing import Annotated, ClassVar, Final, Self, TypeAlias

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import CUSTODIAN_ID
from keyquorum_core.encoding.record_fields import (
    Bool,
    Count,
    JobId,
    KeyId,
    Sha256,
    check_members,
    integer,
    read_members,
    sequence,
    text,
    texts,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.job.shared_fields import MAX_NODES
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.release import protocol

NOTHING: Final = hashlib.sha256(b"").hexdigest()
"""The SHA-256 of no bytes."""
MAX_LEAF: Final = 8192
"""The largest size of a leaf, in bytes."""

_MaybeReason: TypeAlias = Annotated[str, text("(?:[A-Z][A-Z0-9_]{1,39})?")]
_Seat: TypeAlias = Annotated[str, text(f"coordinator|monitor|custodian/{CUSTODIAN_ID.pattern}")]
_Time: TypeAlias = Annotated[int, integer(1)]
_Word: TypeAlias = Annotated[str, text("[a-z0-9](?:[a-z0-9-]{0,46}[a-z0-9])?")]


# -- leaves ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerEntry:
    """Base class of all leaves with a version. Raises :class:`MalformedError` (``LEAF``) when a value does not fit the
    kind of its member."""

    TYPE: ClassVar[str]
    VERSION: ClassVar[int] = 1

    def __post_init__(self) -> None:
        check_members(self, f"{self.TYPE} entry", Reason.LEAF)

    def to_bytes(self) -> bytes:
        """RFC 8785 JSON."""
        return jcs.dumps({**write_members(self), "type": self.TYPE, "version": self.VERSION})

    def hash(self) -> bytes:
        """RFC 6962 §2.1 leaf hash, 32 bytes."""
        return leaf_hash(self.to_bytes())

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Accepts exactly the bytes that :meth:`to_bytes` writes. Raises :class:`MalformedError`: ``LEAF``, or
        ``UNSUPPORTED`` for another version of the type."""
        what = f"{cls.TYPE} entry"
        members = Fields(loads(data, what, max_bytes=MAX_LEAF, max_depth=2), what)
        members.literal("type", cls.TYPE)
        version = members.integer("version", 1)
        if version != cls.VERSION:
            raise MalformedError(
                Reason.UNSUPPORTED, f"unknown version of a {what}", expected=cls.VERSION, actual=version
            )
        leaf = read_members(cls, members)
        if leaf.to_bytes() != data:
            raise MalformedError(Reason.LEAF, f"a {what} is not canonical", expected="RFC 8785 JSON")
        return leaf

    @classmethod
    def recognise(cls, data: bytes) -> Self | None:
        """As :meth:`parse`, but None for any other bytes. Use this to search a log: a hostile coordinator can have a
        malformed leaf decided, and it means nothing."""
        if f'"type":"{cls.TYPE}"'.encode() not in data:  # avoids parsing every other leaf
            return None
        try:
            return cls.parse(data)
        except KeyquorumError:
            return None

    @classmethod
    def ending(cls) -> bytes:
        """Bytes that end every leaf of this type. Testing for them is ten times as fast as a search in the leaf."""
        is_type_last = all(each.name < "type" for each in fields(cls))  # RFC 8785 sorts the members
        return f'"type":"{cls.TYPE}","version":{cls.VERSION}}}'.encode() if is_type_last else b"}"

    @classmethod
    def among(cls, leaves: Iterable[bytes]) -> Iterator[Self]:
        """What :meth:`recognise` finds in these leaves."""
        ending = cls.ending()
        return filter(None, (cls.recognise(each) for each in leaves if each.endswith(ending)))


def _bad(what: str, message: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.LEAF, f"{what} entry: {message}", expected=expected, actual=ascii(actual)[:80])


@dataclass(frozen=True, slots=True)
class PolicyDecision:
    """A policy's decision: digest and version of the policy bundle, and the digest of the decision's record."""

    policy_sha256: str
    policy_version: int
    decision_sha256: str

    def members(self) -> dict[str, str | int]:
        """The members that a leaf has for this decision."""
        return {
            "policy_sha256": self.policy_sha256,
            "policy_version": self.policy_version,
            "decision_sha256": self.decision_sha256,
        }


NO_POLICY: Final = PolicyDecision(NOTHING, 0, NOTHING)
"""No policy was asked: none is installed, or an earlier check refused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Committed(LedgerEntry):
    """A leaf with the three members of a :class:`PolicyDecision`: either all are set, or none."""

    policy_sha256: Sha256
    policy_version: Count
    decision_sha256: Sha256

    def __post_init__(self) -> None:
        LedgerEntry.__post_init__(self)
        absent = (self.policy_sha256 == NOTHING, self.policy_version == 0, self.decision_sha256 == NOTHING)
        if len(set(absent)) != 1:
            raise _bad(self.TYPE, "incomplete policy decision", "policy, version and decision, or none of them", absent)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSubmitted(_Committed):
    """The coordinator accepted a job. ``owner_sha256`` is the digest of the owner's public identity,
    ``manifest_sha256`` that of the manifest's payload. Classification, export class and regions are copied from the
    manifest."""

    TYPE: ClassVar[str] = "job.submitted"

    job_id: JobId
    manifest_sha256: Sha256
    owner_sha256: Sha256
    key_id: KeyId
    epoch: Count
    classification: Annotated[str, text("[a-z0-9-]{1,32}")]
    export_control: Annotated[str, text("[A-Za-z0-9. -]{0,64}")]
    regions: Annotated[tuple[str, ...], texts(text("[A-Z]{2}|[a-z0-9-]{2,32}"), 64)]
    time: _Time


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDenied(_Committed):
    """A job or a release was refused. The coordinator refuses a submission; then ``intent_sha256`` is :data:`NOTHING`.
    A custodian refuses a release; then ``intent_sha256`` is the hash of the leaf that announced it. ``seat`` says who
    refused, and ``reason`` is the reason code."""

    TYPE: ClassVar[str] = "job.denied"

    job_id: JobId
    manifest_sha256: Sha256
    owner_sha256: Sha256
    key_id: KeyId
    epoch: Count
    intent_sha256: Sha256
    seat: _Seat
    reason: Annotated[str, text("[A-Z][A-Z0-9_]{1,39}")]
    time: _Time

    def __post_init__(self) -> None:
        _Committed.__post_init__(self)
        if self.seat == "monitor" or (self.seat == "coordinator") != (self.intent_sha256 == NOTHING):
            raise _bad(self.TYPE, "seat and intent_sha256 do not fit", "coordinator, or a release", self.seat)


@dataclass(frozen=True, slots=True, kw_only=True)
class TelemetryEntry(LedgerEntry):
    """A batch of a worker's telemetry. ``worker_sha256`` is the digest of the key that signed its statement, and
    ``evidence_sha256`` that of the evidence for this key. ``statement_sha256`` is the digest of the signed statement,
    and ``previous_sha256`` that of the previous batch, or :data:`NOTHING` for ``sequence`` 0. ``content_sha256`` is the
    digest of the encrypted records, which are stored outside the ledger."""

    TYPE: ClassVar[str] = "telemetry"

    job_id: JobId
    worker_sha256: Sha256
    evidence_sha256: Sha256
    sequence: Count
    previous_sha256: Sha256
    statement_sha256: Sha256
    content_sha256: Sha256
    records: Count
    last: Bool
    development: Bool
    time: _Time

    def __post_init__(self) -> None:
        LedgerEntry.__post_init__(self)
        if (self.sequence == 0) != (self.previous_sha256 == NOTHING):
            raise _bad(self.TYPE, "bad chain of batches", "previous_sha256 in each batch but the first", self.sequence)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultEntry(LedgerEntry):
    """The end of a job: ``completed``, ``failed``, ``cancelled`` or ``expired``, with a reason code unless completed.

    ``statement_sha256`` is the digest of the worker's signed statement, and ``evidence_sha256`` that of the evidence
    for the key that signed it. ``result_sha256`` and ``log_sha256`` are the encrypted artifacts that the statement
    names. Each is :data:`NOTHING` where it is missing, for example if no worker ended the job."""

    TYPE: ClassVar[str] = "result"

    job_id: JobId
    outcome: Annotated[str, text("completed|failed|cancelled|expired")]
    reason: _MaybeReason
    statement_sha256: Sha256
    evidence_sha256: Sha256
    result_sha256: Sha256
    log_sha256: Sha256
    development: Bool
    time: _Time

    def __post_init__(self) -> None:
        LedgerEntry.__post_init__(self)
        completed = self.outcome == "completed"
        if completed != (self.reason == "") or (completed and self.statement_sha256 == NOTHING):
            raise _bad(self.TYPE, "bad outcome", "a reason, or completed with a worker's statement", self.outcome)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultOfRanks(ResultEntry):
    """Version 2, for a job on several machines that has a statement. ``ranks_evidence_sha256`` has the digest of each
    rank's evidence, in their order, or :data:`NOTHING` if its release is not on record. ``development`` is true if it
    is so for any rank."""

    VERSION: ClassVar[int] = 2

    ranks_evidence_sha256: Annotated[tuple[str, ...], sequence(text("[0-9a-f]{64}"), MAX_NODES)]

    def __post_init__(self) -> None:
        ResultEntry.__post_init__(self)
        ranks = self.ranks_evidence_sha256
        if len(ranks) < 2:
            raise _bad(self.TYPE, "too few ranks", "at least 2", len(ranks))
        if ranks[0] != self.evidence_sha256:
            raise _bad(self.TYPE, "rank 0 has other evidence than the statement", self.evidence_sha256, ranks[0])
        named = [each for each in ranks if each != NOTHING]
        # One machine must not count as several.
        if len(set(named)) != len(named):
            raise _bad(self.TYPE, "two ranks have the same evidence", "different digests", named)


@dataclass(frozen=True, slots=True, kw_only=True)
class Ceremony(LedgerEntry):
    """The end of a ceremony. ``certificate_sha256`` is the digest of the document that the custodians signed at the
    end: an epoch certificate or receipts. A ceremony that was given up has :data:`NOTHING` and a reason instead."""

    TYPE: ClassVar[str] = "ceremony"

    ceremony_id: Annotated[str, text("[0-9a-f]{32}")]
    kind: Annotated[str, text("generate|rotate|repair|replace|destroy")]
    key_id: KeyId
    epoch: Count
    plan_sha256: Sha256
    roster_sha256: Sha256
    certificate_sha256: Sha256
    reason: _MaybeReason
    time: _Time

    def __post_init__(self) -> None:
        LedgerEntry.__post_init__(self)
        if (self.certificate_sha256 == NOTHING) != (self.reason != ""):
            raise _bad(self.TYPE, "certificate and reason do not fit", "a certificate, or a reason", self.reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterInUseEntry(LedgerEntry):
    """The coordinator started to use a roster. ``roster_sha256`` is the digest of the roster's payload."""

    TYPE: ClassVar[str] = "roster"

    roster_sha256: Sha256
    roster_version: Annotated[int, integer(1)]
    custodians: Annotated[int, integer(2)]
    expires_at: _Time
    time: _Time


@dataclass(frozen=True, slots=True, kw_only=True)
class RevocationEntry(LedgerEntry):
    """The operators revoked something: a ``worker``, ``hardware``, a ``key``, an ``owner``, a ``job`` …
    ``subject_sha256`` is the digest of its name in the operators' document, which ``document_sha256`` and
    ``document_version`` identify."""

    TYPE: ClassVar[str] = "revocation"

    target: _Word
    subject_sha256: Sha256
    document_sha256: Sha256
    document_version: Count
    time: _Time


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillEntry(LedgerEntry):
    """A drill. ``report_sha256`` is the digest of the signed report, ``duration_ms`` the measured time."""

    TYPE: ClassVar[str] = "drill"

    drill: _Word
    passed: Bool
    report_sha256: Sha256
    duration_ms: Count
    time: _Time


@dataclass(frozen=True, slots=True, kw_only=True)
class AlarmEntry(LedgerEntry):
    """An alarm: ``fork``, ``rollback``, ``log-stalled``, ``unlogged-release`` … ``evidence_sha256`` is the digest of
    the proof; for a fork, the two signed checkpoints."""

    TYPE: ClassVar[str] = "alarm"

    alarm: _Word
    seat: _Seat
    evidence_sha256: Sha256
    time: _Time


@dataclass(frozen=True, slots=True, kw_only=True)
class SuccessorLedgerEntry(LedgerEntry):
    """The first leaf of a log that continues another one, which lost leaves permanently.

    ``origin_sha256`` and ``keys_sha256`` are the digests of the old log's origin and of its encoded verifier keys.
    ``size`` and ``root_sha256`` are those of its last cosigned checkpoint."""

    TYPE: ClassVar[str] = "continuation"

    origin_sha256: Sha256
    keys_sha256: Sha256
    size: Count
    root_sha256: Sha256
    time: _Time

    def __post_init__(self) -> None:
        LedgerEntry.__post_init__(self)
        if (self.size == 0) != (self.root_sha256 == NOTHING):
            raise _bad(self.TYPE, "size and root do not fit", "the root of a tree with entries", self.size)


@dataclass(frozen=True, slots=True, kw_only=True)
class Run(LedgerEntry):
    """A worker key gets granted data for a job, under a grant that limits its runs. Custodians count these leaves."""

    TYPE: ClassVar[str] = "run"

    grant_id: Annotated[str, text("[0-9a-f]{32}")]
    job_id: JobId
    recipient_sha256: Sha256
    time: _Time


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeEntry(LedgerEntry):
    """A signed document that may change what is in force (:mod:`keyquorum_core.changes`). ``content_sha256`` is the
    digest of its envelope, which is not public. ``topic_sha256`` is the tag of its topic, and ``kind`` the topic's
    kind."""

    TYPE: ClassVar[str] = "change"

    kind: _Word
    topic_sha256: Sha256
    content_sha256: Sha256
    time: _Time


_TYPES: Final[dict[str, type[LedgerEntry]]] = {
    leaf.TYPE: leaf
    for leaf in (
        JobSubmitted, JobDenied, TelemetryEntry, ResultEntry, Ceremony, RosterInUseEntry,
        RevocationEntry, DrillEntry, AlarmEntry, SuccessorLedgerEntry, Run,
        ChangeEntry,
    )
}  # fmt: skip
LEAF_TYPES: Final = frozenset({*_TYPES, protocol.LEAF_TYPE})
"""All values of a leaf's ``type``."""


def custodian_decision_point(custodian_id: str) -> str:
    """The ``seat`` of a custodian in a leaf."""
    return f"custodian/{custodian_id}"


def parse_ledger_entry(data: bytes) -> LedgerEntry | protocol.ReleaseEntry:
    """Reads a leaf of any type. Raises :class:`MalformedError`: ``UNSUPPORTED`` for an unknown type or version."""
    # The type's own parser checks everything, so this only has to find the right one for a valid leaf.
    found = data[:MAX_LEAF].partition(b'"type":"')[2].partition(b'"')[0].decode("latin-1")
    if found not in LEAF_TYPES:
        found = Fields(loads(data, "leaf", max_bytes=MAX_LEAF, max_depth=2), "leaf").text("type", max_length=40)
    if found == protocol.LEAF_TYPE:
        return protocol.ReleaseEntry.parse(data)
    if found == ResultEntry.TYPE and data.endswith(b'"version":2}'):
        return ResultOfRanks.parse(data)
    if found not in _TYPES:
        raise MalformedError(
            Reason.UNSUPPORTED,
            "unknown type of entry",
            expected=", ".join(sorted(LEAF_TYPES)),
            actual=ascii(found),
        )
    return _TYPES[found].parse(data)
