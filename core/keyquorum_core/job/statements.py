"""Statements that are signed after a job's manifest: the owner's opening and the worker's result statement.

Both are small RFC 8785 JSON objects in DSSE envelopes. Their constructors check all values. Exact bytes:
docs/spec/manifest.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.derivation import MOST_KEYS
from keyquorum_core.encoding.names import KEY_ID, SHA256_HEX, is_printable, within
from keyquorum_core.encoding.record_fields import (
    Bool,
    Count,
    FieldKind,
    JobId,
    JsonRecord,
    Sha256,
    Time,
    check_members,
    integer,
    one_of,
    optional,
    read_members,
    records,
    table,
    text,
    texts,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.candidates import CandidateKey
from keyquorum_core.job.outputs import MAX_OUTPUTS
from keyquorum_core.job.shared_fields import MAX_NODES

OPENING_TYPE: Final = "application/vnd.keyquorum.opening.v1+json"
OPENING_TYPE_2: Final = "application/vnd.keyquorum.opening.v2+json"
"""The type of an opening with candidates."""
_MAX_OPENING_ENVELOPE: Final = 96 << 10
RESULT_TYPE: Final = "application/vnd.keyquorum.result.v1+json"

ARTIFACT_KINDS: Final = frozenset({"result", "log"})
OUTCOMES: Final = frozenset(
    {
        "completed",
        "failed",
        "timeout",
        "out-of-memory",
        "output-too-large",
        "lease-expired",
        "revoked",
        "cancelled",
        "refused",
    }
)


def _bad(what: str, expected: str, actual: object = None) -> MalformedError:
    return MalformedError(Reason.MALFORMED, what, expected=expected, actual=actual)


@dataclass(frozen=True, slots=True)
class KeyCommitment(JsonRecord, SignedRecord):
    """The opening of a job. The owner signs it after the job's key was first derived and the bundle was encrypted, so
    that workers can recognise the right key and the right ciphertext. ``key_check`` is hex of 16 bytes. ``confirmed``
    says whether the key was confirmed (docs/spec/derivation.md). ``candidates`` are all possible keys if there are
    several, the job's key first."""

    NAME: ClassVar[str] = "opening"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (
        OPENING_TYPE,
        OPENING_TYPE_2,
    )
    MAX_ENVELOPE: ClassVar[int] = _MAX_OPENING_ENVELOPE
    MAX_BYTES: ClassVar[int] = 48 << 10

    job_id: JobId
    key_check: Annotated[str, text("[0-9a-f]{32}")]
    bundle_sha256: Sha256
    bundle_size: Annotated[int, integer(1)]
    confirmed: Bool
    candidates: Annotated[tuple[CandidateKey, ...], optional(records(CandidateKey, MOST_KEYS, 2), ())] = ()

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        checks = [each.key_check for each in self.candidates]
        if checks and (self.confirmed or checks[0] != self.key_check or len(set(checks)) != len(checks)):
            raise _bad(
                "key commitment: bad candidates", "different keys, the job's own first, and none if it is confirmed"
            )

    @property
    def payload_type(self) -> str:
        return OPENING_TYPE_2 if self.candidates else OPENING_TYPE

    @property
    def key_check_bytes(self) -> bytes:
        return bytes.fromhex(self.key_check)


def open_opening(envelope: bytes, owner: PublicIdentity, job: str) -> KeyCommitment:
    """Verifies the opening of job ``job``, signed by ``owner``. Raises the errors of :func:`open_envelope`, and
    ``WRONG_JOB``."""
    opening = KeyCommitment.verify(envelope, owner)
    _check_job(opening.job_id, job, "opening")
    return opening


def _check_job(actual: str, expected: str, what: str) -> None:
    if actual != expected:
        raise RefusedError(Reason.WRONG_JOB, f"the {what} is for another job", expected=expected, actual=actual)


@dataclass(frozen=True, slots=True)
class ArtifactDigest:
    """SHA-256 (lower-case hex) and size in bytes of an encrypted artifact."""

    sha256: Sha256
    size: Count

    def __post_init__(self) -> None:
        check_members(self, "artifact digest")


def _read_artifacts(members: Fields, name: str) -> dict[str, ArtifactDigest]:
    artifacts = members.object(name)
    return {kind: read_members(ArtifactDigest, artifacts.object(kind)) for kind in artifacts.names()}


_ARTIFACTS: Final = FieldKind(
    " and ".join(sorted(ARTIFACT_KINDS)),
    lambda value: isinstance(value, Mapping) and set(value) <= ARTIFACT_KINDS,
    _read_artifacts,
    lambda value: {kind: write_members(artifact) for kind, artifact in value.items()},
)
_EXPLANATION: Final = FieldKind(
    "at most 1024 printable characters",
    lambda value: isinstance(value, str) and len(value) <= 1024 and is_printable(value.replace("\n", "")),
)


@dataclass(frozen=True, slots=True)
class ResultStatement(JsonRecord, SignedRecord):
    """A worker's statement about a job that it ran, signed with the key in its evidence.

    ``worker`` is the fingerprint of that key. ``exit_code`` is that of the process; if it is negative, a signal ended
    the process. ``reason`` explains an ``outcome`` other than ``completed``. ``artifacts`` may have ``result`` and
    ``log``. On several machines, ``ranks`` has the digest of the key of each rank with which this worker ran the job.
    ``outputs`` has the SHA-256 of the unsigned header of each output, by its name.
    """

    NAME: ClassVar[str] = "result statement"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (RESULT_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = 65536
    MAX_BYTES: ClassVar[int] = 16384

    job_id: JobId
    worker: Sha256
    exit_code: Annotated[int, integer(-255, 255)]
    outcome: Annotated[str, one_of(OUTCOMES)]
    reason: Annotated[str, _EXPLANATION]
    artifacts: Annotated[Mapping[str, ArtifactDigest], _ARTIFACTS]
    started_at: Time
    finished_at: Time
    ranks: Annotated[tuple[str, ...], optional(texts(text(SHA256_HEX), MAX_NODES, 2, in_order=False), ())] = ()
    outputs: Annotated[Mapping[str, str], optional(table(text(KEY_ID), text(SHA256_HEX), MAX_OUTPUTS), {})] = field(
        default_factory=dict
    )

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        within(self.finished_at, "finished_at", self.started_at)


def sign_result(statement: ResultStatement, identity: Identity) -> bytes:
    """A DSSE envelope by the worker's signing key, which the statement must name."""
    if statement.worker != identity.public.fingerprint:
        raise _bad("the result statement names another worker key", identity.public.fingerprint, statement.worker)
    return statement.sign(identity)


def open_result(envelope: bytes, worker: PublicIdentity, job: str) -> ResultStatement:
    """Verifies the result statement of job ``job``. ``worker`` is the signing key in the worker's evidence.

    Raises the errors of :func:`open_envelope`, ``WRONG_JOB``, and ``DIGEST`` if it names another signing key.
    """
    statement = ResultStatement.verify(envelope, worker)
    _check_job(statement.job_id, job, "result statement")
    if statement.worker != worker.fingerprint:
        raise RefusedError(
            Reason.DIGEST,
            "the result statement names another signing key",
            expected=worker.fingerprint[:16],
            actual=statement.worker[:16],
        )
    return statement
