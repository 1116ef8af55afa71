"""A worker's telemetry about a job: batches of encrypted records, signed with the attested worker key.

The records contain events and the resources that the job used. They are encrypted with the job's ``telemetry`` key, so
that only the owner can read them. The statement of each batch has its number, the digest of the previous batch and the
digest of its records. The ledger has the statement's digest. So a missing, exchanged or reordered batch breaks the
chain, and a truncated chain has no last batch. Exact bytes: docs/spec/telemetry.md.
"""

from __future__ import annotations

import hashlib
import hmac
import io
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER, is_printable, within
from keyquorum_core.encoding.record_fields import Bool, FieldKind, JobId, JsonRecord, Sha256, Time, integer, text
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.artifact import EncryptingWriter, binding, decrypt_stream

TELEMETRY_TYPE: Final = "application/vnd.keyquorum.telemetry.v1+json"
NO_BATCH: Final = hashlib.sha256(b"").hexdigest()
"""The ``previous_sha256`` of the first batch."""
MAX_RECORDS: Final = 256
MAX_CONTENT: Final = 256 << 10
"""The maximum size of a batch's encrypted records, in bytes."""
MAX_STATEMENT: Final = 16 << 10
"""The maximum size of a batch's statement with its signatures, in bytes."""
MAX_BATCHES: Final = 4096
"""The maximum number of batches from one worker for one job."""
TIMED_STEPS: Final = ("attestation", "software", "data", "program")
"""The event ``ended`` has ``STEP_ms`` for each of these, and ``total_ms``."""
_WHAT: Final = "telemetry batch"
_NAME: Final = text("[a-z][a-z0-9_]{0,31}")
_NUMBER: Final = integer(-MAX_INTEGER)


def _are_values(values: object) -> bool:
    return isinstance(values, Mapping) and all(
        _NAME.fits(name)
        and (_NUMBER.fits(value) or (isinstance(value, str) and len(value) <= 256 and is_printable(value)))
        for name, value in values.items()
    )


_VALUES: Final = FieldKind("integers or strings of up to 256 printable characters, by name", _are_values, write=dict)


@dataclass(frozen=True, slots=True)
class TelemetryEvent(JsonRecord):
    """An event at ``time`` (unix seconds by the worker's clock), with named values: integers, or texts of up to 256
    printable characters. Raises :class:`MalformedError` for other values."""

    NAME: ClassVar[str] = "telemetry record"
    MAX_BYTES: ClassVar[int] = 768

    time: Time
    event: Annotated[str, text("[a-z0-9](?:[a-z0-9-]{0,46}[a-z0-9])?")]
    values: Annotated[Mapping[str, str | int], _VALUES]

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        if len(self.to_bytes()) > self.MAX_BYTES:
            raise _bad("a record is too large", f"{self.MAX_BYTES} bytes", len(self.to_bytes()))

    to_bytes = JsonRecord.payload


@dataclass(frozen=True, slots=True)
class Batch(JsonRecord, SignedRecord):
    """The statement of a batch. ``worker`` is the digest of the signing key (:func:`worker_digest`).
    ``previous_sha256`` is the digest of the previous envelope, or :data:`NO_BATCH`. ``content_sha256`` and
    ``content_size`` describe the encrypted records. ``last`` means that no batch follows. Then ``reason`` may be
    ``LEASE``, if the worker had to give up the key. Times are unix seconds.

    Raises :class:`MalformedError` for invalid values.
    """

    NAME: ClassVar[str] = _WHAT
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (TELEMETRY_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = MAX_STATEMENT
    MAX_BYTES: ClassVar[int] = MAX_STATEMENT

    job_id: JobId
    worker: Sha256
    sequence: Annotated[int, integer(0, MAX_BATCHES - 1)]
    previous_sha256: Sha256
    first_at: Time
    last_at: Time
    records: Annotated[int, integer(1, MAX_RECORDS)]
    content_sha256: Sha256
    content_size: Annotated[int, integer(1, MAX_CONTENT)]
    last: Bool
    reason: Annotated[str, text("(?:[A-Z][A-Z0-9_]{1,39})?")] = ""

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        within(self.last_at, "last_at", self.first_at)
        if (self.sequence == 0) != (self.previous_sha256 == NO_BATCH) or (self.reason and not self.last):
            raise _bad("bad place in the chain", "a previous batch unless it is the first, a reason only in the last")


def worker_digest(identity: PublicIdentity) -> str:
    """The digest of a worker's signing key in batches and leaves: SHA-256 of its encoding, in hex."""
    return hashlib.sha256(identity.to_bytes()).hexdigest()


def sign_batch(batch: Batch, identity: Identity) -> bytes:
    """A DSSE envelope by the worker's signing key, which the batch must name."""
    if batch.worker != worker_digest(identity.public):
        raise _bad("the statement names another worker key", worker_digest(identity.public), batch.worker)
    return batch.sign(identity)


def open_batch(envelope: bytes, worker: PublicIdentity, job: str) -> Batch:
    """Verifies a batch of job ``job`` by this key. Raises the errors of :func:`open_envelope`, ``WRONG_JOB``, and
    ``DIGEST`` for another key."""
    batch = Batch.verify(envelope, worker)
    if batch.job_id != job:
        raise RefusedError(Reason.WRONG_JOB, f"the {_WHAT} is for another job", expected=job, actual=batch.job_id)
    if batch.worker != worker_digest(worker):
        raise RefusedError(
            Reason.DIGEST, f"the {_WHAT} names another key", expected=worker_digest(worker), actual=batch.worker
        )
    return batch


def seal_records(key: bytes, records: Iterable[TelemetryEvent], job: str, maker: bytes, sequence: int) -> bytes:
    """Encrypts the records of batch ``sequence`` as an artifact (docs/spec/artifact.md) with one record in each line.
    ``key`` is the job's ``telemetry`` key. The artifact is bound to job, batch and ``maker``, the worker's encoded
    public identity."""
    out = io.BytesIO()
    plain = b"".join(record.to_bytes() + b"\n" for record in records)
    with EncryptingWriter(key, out, binding(job, f"telemetry/{sequence}", maker)) as writer:
        writer.write(plain)
    return out.getvalue()


def open_records(key: bytes, content: bytes, batch: Batch, maker: bytes) -> tuple[TelemetryEvent, ...]:
    """Inverse of :func:`seal_records`. Raises :class:`RefusedError` (``DIGEST`` if the batch names other content, or
    ``ARTIFACT``) and :class:`MalformedError`."""
    check_content(content, batch)
    out = io.BytesIO()
    decrypt_stream(key, io.BytesIO(content), out, binding(batch.job_id, f"telemetry/{batch.sequence}", maker))
    *lines, rest = out.getvalue().split(b"\n")
    if rest or len(lines) != batch.records:
        raise _bad("wrong number of records", f"{batch.records} lines", len(lines))
    return tuple(TelemetryEvent.parse(line) for line in lines)


def check_content(content: bytes, batch: Batch) -> None:
    """Raises :class:`RefusedError` (``DIGEST``) unless these are the encrypted records that the batch names."""
    digest = hashlib.sha256(content).hexdigest()
    if len(content) != batch.content_size or not hmac.compare_digest(digest, batch.content_sha256):
        raise RefusedError(
            Reason.DIGEST,
            f"the records of a {_WHAT} are not those that were signed",
            expected=f"{batch.content_size} bytes, SHA-256 {batch.content_sha256}",
            actual=f"{len(content)} bytes, SHA-256 {digest}",
        )


class TelemetryChain:
    """Verifies the batches of one worker for one job in their order."""

    def __init__(self, job: str, worker: PublicIdentity) -> None:
        self._job = job
        self._worker = worker
        self._previous = NO_BATCH
        self.length = 0
        self.last: Batch | None = None
        """The latest batch."""

    def take(self, envelope: bytes) -> Batch:
        """Verifies the next batch. Raises the errors of :func:`open_batch`, and :class:`RefusedError` (``DIGEST``) if
        it is not the next one: a batch is missing, was exchanged, or comes twice."""
        batch = open_batch(envelope, self._worker, self._job)
        if self.last is not None and self.last.last:
            raise RefusedError(Reason.DIGEST, "there is a telemetry batch after the last one", actual=batch.sequence)
        if batch.sequence != self.length or not hmac.compare_digest(batch.previous_sha256, self._previous):
            raise RefusedError(
                Reason.DIGEST,
                "the telemetry's chain is broken",
                expected=f"batch {self.length} after {self._previous}",
                actual=f"batch {batch.sequence} after {batch.previous_sha256}",
            )
        self._previous = hashlib.sha256(envelope).hexdigest()
        self.length += 1
        self.last = batch
        return batch

    @property
    def complete(self) -> bool:
        """Whether the worker declared the latest batch to be the last one."""
        return self.last is not None and self.last.last


def _bad(what: str, expected: object, actual: object = None) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"{_WHAT}: {what}", expected=expected, actual=actual)
