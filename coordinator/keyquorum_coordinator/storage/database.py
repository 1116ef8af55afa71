"""The coordinator's tables, and transactions that don't block the event loop.

The database is SQLite by default. All types and statements also work on PostgreSQL. One writer thread makes all
changes, each in one transaction. Reads run on other threads at the same time, which SQLite's WAL mode allows.
``synchronous=FULL`` makes commits survive a power cut, because owners and workers act on the answers. This is not too
slow: a job needs only about a dozen commits, and a release writes to the database after its answers are sent.

A database that does not answer delays only the callers that need it, and each of them for a limited time.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from sqlalchemy import (
    BigInteger,
    Boolean,
    Engine,
    ForeignKey,
    ForeignKeyConstraint,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    String,
    Text,
    UniqueConstraint,
    text,
)
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from keyquorum_coordinator.storage.engine import (
    LONGEST_TRANSACTION,
    lock_key,
    outcome_unknown,
    transaction,
    watch_server,
    writing,
)
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, run_plain, run_single
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, MAX_CERTIFICATE
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.times import duration

_READERS = 2
_CALLERS = 4


class Base(DeclarativeBase):
    metadata = MetaData(
        naming_convention={
            "ix": "ix_%(table_name)s_%(column_0_N_name)s",
            "uq": "uq_%(table_name)s_%(column_0_N_name)s",
            "ck": "ck_%(table_name)s_%(constraint_name)s",
            "fk": "fk_%(table_name)s_%(column_0_N_name)s_%(referred_table_name)s",
            "pk": "pk_%(table_name)s",
        }
    )


class JobRow(Base):
    """A job. Times are unix seconds. ``error`` is the JSON of :meth:`KeyquorumError.as_dict`."""

    __tablename__ = "jobs"
    __table_args__ = (
        Index("ix_jobs_queue", "state", "owner", "niceness", "ready_at", "created_at", "created_micros", "job_id"),
        Index("ix_jobs_owner_created_at", "owner", "created_at", "created_micros", "job_id"),
        Index("ix_jobs_owner_state", "owner", "state"),
        Index("ix_jobs_worker_state", "worker", "state"),
        Index("ix_jobs_idempotency_tag", "idempotency_tag"),
        Index("ix_jobs_epoch", "key_id", "epoch", "owner", "state", "attempts", "deleted"),
    )

    job_id: Mapped[str] = mapped_column(String(26), primary_key=True)
    owner: Mapped[str] = mapped_column(String(256))
    key_id: Mapped[str] = mapped_column(String(64))
    epoch: Mapped[int] = mapped_column(BigInteger)
    state: Mapped[str] = mapped_column(String(16))
    manifest: Mapped[bytes] = mapped_column(LargeBinary)
    opening: Mapped[bytes | None] = mapped_column(LargeBinary)
    statement: Mapped[bytes | None] = mapped_column(LargeBinary)
    error: Mapped[str | None] = mapped_column(Text)
    worker: Mapped[str | None] = mapped_column(String(256))
    attempts: Mapped[int] = mapped_column(Integer, default=0)
    created_at: Mapped[int] = mapped_column(BigInteger)
    created_micros: Mapped[int] = mapped_column(Integer, default=0, server_default="0")
    """The microseconds after ``created_at``. They order the jobs of one second."""
    updated_at: Mapped[int] = mapped_column(BigInteger)
    ready_at: Mapped[int | None] = mapped_column(BigInteger)
    heartbeat_at: Mapped[int | None] = mapped_column(BigInteger)
    not_after: Mapped[int] = mapped_column(BigInteger)
    last_event: Mapped[int] = mapped_column(BigInteger, default=0)
    niceness: Mapped[int] = mapped_column(Integer, default=0, server_default="0")
    """The negative priority, so that the queue's index has one direction."""
    keeps_output: Mapped[bool | None] = mapped_column(Boolean)
    """Whether its worker delivers log and output if the job is cancelled."""
    cancelling: Mapped[str | None] = mapped_column(Text)
    """The owner's reason, if the job was cancelled and waits for this delivery."""
    sealed_name: Mapped[bytes | None] = mapped_column(LargeBinary)
    """The job's name, which only its sender can decrypt."""
    idempotency_tag: Mapped[bytes | None] = mapped_column(LargeBinary)
    idempotency_mac: Mapped[bytes | None] = mapped_column(LargeBinary)
    deleted: Mapped[bool | None] = mapped_column(Boolean)
    """Whether its owner has deleted it. No caller sees it then. The row stays while other jobs need its parts."""


class LogPieceRow(Base):
    """An encrypted piece of a live log. ``total`` is the size of the job's pieces up to this one."""

    __tablename__ = "log_pieces"

    job_id: Mapped[str] = mapped_column(ForeignKey("jobs.job_id"), primary_key=True)
    number: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    signer: Mapped[str] = mapped_column(String(64))
    offset: Mapped[int] = mapped_column(BigInteger)
    total: Mapped[int] = mapped_column(BigInteger)
    content: Mapped[bytes] = mapped_column(LargeBinary)


class EventRow(Base):
    __tablename__ = "events"

    job_id: Mapped[str] = mapped_column(ForeignKey("jobs.job_id"), primary_key=True)
    sequence: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    time: Mapped[int] = mapped_column(BigInteger)
    state: Mapped[str] = mapped_column(String(16))
    detail: Mapped[str] = mapped_column(Text)
    error: Mapped[str | None] = mapped_column(Text)


class ArtifactRow(Base):
    """An artifact. Only parts of the upload ``generation`` count. ``sha256`` is set when the artifact is complete."""

    __tablename__ = "artifacts"

    job_id: Mapped[str] = mapped_column(ForeignKey("jobs.job_id"), primary_key=True)
    kind: Mapped[str] = mapped_column(String(8), primary_key=True)
    generation: Mapped[str] = mapped_column(String(32))
    committed: Mapped[int] = mapped_column(BigInteger)
    complete: Mapped[bool] = mapped_column(Boolean)
    sha256: Mapped[bytes | None] = mapped_column(LargeBinary)
    updated_at: Mapped[int] = mapped_column(BigInteger)


class ArtifactPartRow(Base):
    """A stored part of an artifact.

    ``prefix_sha256`` is the SHA-256 of the artifact up to the end of this part. When an upload continues, one pass over
    the stored parts can then both check them and rebuild the running hash."""

    __tablename__ = "artifact_parts"
    __table_args__ = (ForeignKeyConstraint(["job_id", "kind"], ["artifacts.job_id", "artifacts.kind"]),)

    job_id: Mapped[str] = mapped_column(String(26), primary_key=True)
    kind: Mapped[str] = mapped_column(String(8), primary_key=True)
    number: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    offset: Mapped[int] = mapped_column(BigInteger)
    size: Mapped[int] = mapped_column(BigInteger)
    prefix_sha256: Mapped[bytes] = mapped_column(LargeBinary)


class ReleaseRow(Base):
    """The latest release of a job to a worker. It contains no share, not even a sealed one."""

    __tablename__ = "releases"
    __table_args__ = (Index("ix_releases_worker_recorded_at", "worker", "recorded_at"),)

    job_id: Mapped[str] = mapped_column(ForeignKey("jobs.job_id"), primary_key=True)
    worker: Mapped[str] = mapped_column(String(256))
    leaf: Mapped[bytes] = mapped_column(LargeBinary)
    leaf_index: Mapped[int] = mapped_column(BigInteger)
    evidence: Mapped[bytes] = mapped_column(LargeBinary)
    recorded_at: Mapped[int] = mapped_column(BigInteger)


class ReceiptRow(Base):
    __tablename__ = "receipts"

    job_id: Mapped[str] = mapped_column(ForeignKey("releases.job_id"), primary_key=True)
    custodian: Mapped[str] = mapped_column(String(32), primary_key=True)
    key_id: Mapped[str] = mapped_column(String(64))
    epoch: Mapped[int] = mapped_column(BigInteger)
    window: Mapped[int] = mapped_column(BigInteger)
    sealed_sha256: Mapped[bytes] = mapped_column(LargeBinary)
    signature: Mapped[bytes] = mapped_column(LargeBinary)
    window_statement: Mapped[bytes] = mapped_column(LargeBinary)


class CeremonyRow(Base):
    """A ceremony. ``number`` gives the order in which ceremonies began, because ``created_at`` has only whole seconds.

    ``present`` has the participants once they are fixed, ``waiting`` the custodians whose operators must approve. Both
    are ids joined by spaces. ``error`` says why the ceremony was cancelled or has stopped."""

    __tablename__ = "ceremonies"
    __table_args__ = (
        Index("ix_ceremonies_step", "step"),
        Index("ix_ceremonies_key_id_epoch", "key_id", "epoch"),
    )

    ceremony_id: Mapped[str] = mapped_column(String(32), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger, server_default="0", index=True)
    kind: Mapped[str] = mapped_column(String(16), server_default="generate")
    plan: Mapped[bytes] = mapped_column(LargeBinary)
    key_id: Mapped[str] = mapped_column(String(64))
    epoch: Mapped[int] = mapped_column(BigInteger)
    step: Mapped[str] = mapped_column(String(16))
    present: Mapped[str] = mapped_column(Text, default="", server_default="")
    waiting: Mapped[str] = mapped_column(Text, default="", server_default="")
    certificate: Mapped[bytes | None] = mapped_column(LargeBinary)
    error: Mapped[str | None] = mapped_column(Text)
    created_at: Mapped[int] = mapped_column(BigInteger)
    updated_at: Mapped[int] = mapped_column(BigInteger)


class CeremonyAnswerRow(Base):
    """A custodian's answer at a step. It is kept until the ceremony ends, so that a restart only asks the others."""

    __tablename__ = "ceremony_answers"

    ceremony_id: Mapped[str] = mapped_column(ForeignKey("ceremonies.ceremony_id"), primary_key=True)
    step: Mapped[str] = mapped_column(String(16), primary_key=True)
    custodian: Mapped[str] = mapped_column(String(32), primary_key=True)
    answer: Mapped[bytes] = mapped_column(LargeBinary)


class BulletinRow(Base):
    """The latest accepted document of a kind. Older versions are refused."""

    __tablename__ = "bulletins"

    kind: Mapped[str] = mapped_column(String(32), primary_key=True)
    version: Mapped[int] = mapped_column(BigInteger)
    digest: Mapped[str] = mapped_column(String(64))
    envelope: Mapped[bytes] = mapped_column(LargeBinary)
    accepted_at: Mapped[int] = mapped_column(BigInteger)


class ClockRow(Base):
    """The latest time that a clock has shown, in unix seconds."""

    __tablename__ = "clocks"

    name: Mapped[str] = mapped_column(String(16), primary_key=True)
    highest: Mapped[int] = mapped_column(BigInteger)


class CosignatureRow(Base):
    """The newest checkpoint of the ledger that a custodian or witness cosigned, as a signed note."""

    __tablename__ = "cosignatures"

    name: Mapped[str] = mapped_column(String(32), primary_key=True)
    time: Mapped[int] = mapped_column(BigInteger)
    note: Mapped[bytes] = mapped_column(LargeBinary)


class CeremonyReceiptRow(Base):
    """A custodian's signed receipt at the end of a ceremony: that it was rebuilt, or that it erased its seeds."""

    __tablename__ = "ceremony_receipts"

    ceremony_id: Mapped[str] = mapped_column(ForeignKey("ceremonies.ceremony_id"), primary_key=True)
    custodian: Mapped[str] = mapped_column(String(32), primary_key=True)
    receipt: Mapped[bytes] = mapped_column(LargeBinary)


def _digest_of_certificate(context: Any) -> str:
    try:
        envelope = context.get_current_parameters()["certificate"]
        return hashlib.sha256(peek_payload(envelope, CERTIFICATE_TYPE, "certificate", MAX_CERTIFICATE)).hexdigest()
    except MalformedError:
        return ""


class KeyRow(Base):
    """One epoch of a key. ``state`` is active, retired or destroyed.

    ``certificate_sha256`` is the digest of the certificate's payload. It is empty in rows of coordinators of the first
    release. One index has everything except the certificates, which can be megabytes long."""

    __tablename__ = "keys"
    __table_args__ = (
        Index(
            "ix_keys_without_certificates",
            "key_id",
            "epoch",
            "state",
            "certificate_sha256",
            "ceremony_id",
            "created_at",
            "retired_at",
            "ended_at",
        ),
    )

    key_id: Mapped[str] = mapped_column(String(64), primary_key=True)
    epoch: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    state: Mapped[str] = mapped_column(String(16))
    certificate: Mapped[bytes] = mapped_column(LargeBinary)
    ceremony_id: Mapped[str] = mapped_column(String(32), index=True)
    created_at: Mapped[int] = mapped_column(BigInteger)
    retired_at: Mapped[int | None] = mapped_column(BigInteger)
    ended_at: Mapped[int | None] = mapped_column(BigInteger)
    certificate_sha256: Mapped[str] = mapped_column(String(64), server_default="", default=_digest_of_certificate)


class StaleRow(Base):
    """A custodian that is known to lack an epoch: it was absent, missed the end of the ceremony, or lost the epoch."""

    __tablename__ = "stale_custodians"

    key_id: Mapped[str] = mapped_column(String(64), primary_key=True)
    epoch: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    custodian: Mapped[str] = mapped_column(String(32), primary_key=True)
    since: Mapped[int] = mapped_column(BigInteger)
    cause: Mapped[str] = mapped_column(Text)


class RosterRow(Base):
    """A roster that this coordinator has used. Custodians that join later need the earlier ones, found by digest."""

    __tablename__ = "rosters"

    digest: Mapped[str] = mapped_column(String(64), primary_key=True)
    version: Mapped[int] = mapped_column(BigInteger)
    envelope: Mapped[bytes] = mapped_column(LargeBinary)


class TelemetryRow(Base):
    """A batch of a worker's telemetry, with encrypted records. The first batch of each chain has ``evidence``."""

    __tablename__ = "telemetry"
    __table_args__ = (UniqueConstraint("job_id", "worker_sha256", "sequence"),)

    number: Mapped[int] = mapped_column(BigInteger().with_variant(Integer, "sqlite"), primary_key=True)
    job_id: Mapped[str] = mapped_column(ForeignKey("jobs.job_id"), index=True)
    worker_sha256: Mapped[str] = mapped_column(String(64))
    sequence: Mapped[int] = mapped_column(Integer)
    peer: Mapped[str] = mapped_column(String(256))
    statement: Mapped[bytes] = mapped_column(LargeBinary)
    content: Mapped[bytes] = mapped_column(LargeBinary)
    size: Mapped[int] = mapped_column(Integer)
    leaf: Mapped[bytes] = mapped_column(LargeBinary)
    last: Mapped[bool] = mapped_column(Boolean)
    evidence: Mapped[bytes | None] = mapped_column(LargeBinary)


class QuarantineRow(Base):
    """A quarantine entry. The worker gets no jobs while ``lifted_at`` is empty. Entries are never deleted.

    ``revoked`` names the revocation that caused the entry. Lifting the revocation lifts the entry too."""

    __tablename__ = "worker_quarantine"

    number: Mapped[int] = mapped_column(BigInteger().with_variant(Integer, "sqlite"), primary_key=True)
    worker: Mapped[str] = mapped_column(String(256), index=True)
    reason: Mapped[str] = mapped_column(String(40))
    message: Mapped[str] = mapped_column(Text)
    job_id: Mapped[str] = mapped_column(String(26))
    evidence_sha256: Mapped[str] = mapped_column(String(64))
    custodians: Mapped[str] = mapped_column(Text)
    raised_at: Mapped[int] = mapped_column(BigInteger)
    lifted_at: Mapped[int | None] = mapped_column(BigInteger)
    why: Mapped[str | None] = mapped_column(Text)
    revoked: Mapped[str] = mapped_column(String(320), default="", server_default="")


class DrillRow(Base):
    """A drill. ``state`` is running, passed, failed or interrupted.

    ``runner`` is the coordinator process that runs the drill or undoes it; ``heartbeat_at`` is its latest sign of life.
    ``undone`` says whether all injected faults are known to be gone. ``lift`` is the operators' document that still has
    to be applied for that. ``report`` is a DSSE envelope."""

    __tablename__ = "drills"
    __table_args__ = (
        Index(
            "uq_drills_running",
            "state",
            unique=True,
            sqlite_where=text("state = 'running'"),
            postgresql_where=text("state = 'running'"),
        ),
    )

    drill_id: Mapped[str] = mapped_column(String(32), primary_key=True)
    kind: Mapped[str] = mapped_column(String(32), index=True)
    key_id: Mapped[str] = mapped_column(String(64))
    state: Mapped[str] = mapped_column(String(16))
    runner: Mapped[str] = mapped_column(String(32))
    heartbeat_at: Mapped[int] = mapped_column(BigInteger)
    scheduled: Mapped[bool] = mapped_column(Boolean)
    undone: Mapped[bool] = mapped_column(Boolean)
    started_at: Mapped[int] = mapped_column(BigInteger)
    duration_ms: Mapped[int] = mapped_column(BigInteger)
    lift: Mapped[bytes | None] = mapped_column(LargeBinary)
    report: Mapped[bytes | None] = mapped_column(LargeBinary)
    report_sha256: Mapped[str] = mapped_column(String(64))


class DrillPartRow(Base):
    """The result of one kind in a drill, for schedules and metrics. A full drill has one row for each of its parts."""

    __tablename__ = "drill_parts"

    drill_id: Mapped[str] = mapped_column(ForeignKey("drills.drill_id"), primary_key=True)
    kind: Mapped[str] = mapped_column(String(32), primary_key=True)
    passed: Mapped[bool] = mapped_column(Boolean)
    ended_at: Mapped[int] = mapped_column(BigInteger)
    detect_ms: Mapped[int | None] = mapped_column(BigInteger)
    recover_ms: Mapped[int | None] = mapped_column(BigInteger)
    duration_ms: Mapped[int] = mapped_column(BigInteger)


class OutboxRow(Base):
    """A leaf that is not in the ledger yet. It is stored in the same transaction as the change that it reports."""

    __tablename__ = "ledger_outbox"

    number: Mapped[int] = mapped_column(BigInteger().with_variant(Integer, "sqlite"), primary_key=True)
    request_id: Mapped[bytes] = mapped_column(LargeBinary(64), unique=True)
    leaf: Mapped[bytes] = mapped_column(LargeBinary)


class Database:
    """Runs transactions for the event loop. ``work`` runs on another thread with a session, and must not keep rows."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.server = ""
        """Changes when another server answers, whose database may be older. Always empty for SQLite."""
        watch_server(engine, partial(setattr, self, "server"))
        self._write_engine = writing(engine, lock_key("keyquorum coordinator"))
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="db-writer")
        self._readers = ThreadPoolExecutor(_READERS, thread_name_prefix="db-reader")
        self._callers = ThreadPoolExecutor(_CALLERS, thread_name_prefix="db-caller")

    async def write[T](self, work: Callable[[Session], T]) -> T:
        """Run one transaction. It is committed when ``work`` returns, and rolled back when it raises.

        Raises :class:`UnavailableError` (``STORAGE``) if the database failed. Its message says whether anything was
        changed, or that this is unknown: then repeat the request.
        """
        return await self._on(self._writer, self.run_write, work)

    async def read[T](self, work: Callable[[Session], T]) -> T:
        """Run ``work`` on a consistent view. Raises :class:`UnavailableError` (``STORAGE``)."""
        return await self._on(self._readers, self.run_read, work)

    async def read_plain[T](self, work: Callable[[SqlTransaction], T]) -> T:
        """As :meth:`read`, with plain SQL in place of a session."""
        return await self._on(self._readers, run_plain, self.engine, work)

    async def read_single[T](self, work: Callable[[SqlTransaction], T]) -> T:
        """As :meth:`read_plain`, for ``work`` that makes one query."""
        return await self._on(self._readers, run_single, self.engine, work)

    async def call[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a longer function that uses :meth:`run_read` on a thread of its own. Threads that other work needs must
        not wait for the database."""
        return await self._on(self._callers, partial(function, *args, **kwargs))

    def run_write[T](self, work: Callable[[Session], T]) -> T:
        """As :meth:`write`, on the calling thread."""
        return transaction(self._write_engine, work)

    def run_read[T](self, work: Callable[[Session], T]) -> T:
        """As :meth:`read`, on the calling thread."""
        return transaction(self.engine, work)

    def read_within[T](self, seconds: float, work: Callable[[Session], T]) -> T:
        """As :meth:`run_read`, but the calling thread waits only for so long."""
        running = self._readers.submit(self.run_read, work)
        try:
            return running.result(seconds)
        except TimeoutError:
            running.cancel()
            raise _too_slow(seconds) from None

    def close(self) -> None:
        """Wait for running transactions, then close all connections."""
        for pool in (self._writer, self._readers, self._callers):
            pool.shutdown(wait=True)
        self.engine.dispose()

    @staticmethod
    async def _on[T](pool: ThreadPoolExecutor, call: Callable[..., T], *args: object) -> T:
        running = pool.submit(call, *args)
        try:
            async with asyncio.timeout(LONGEST_TRANSACTION):
                return await asyncio.wrap_future(running)
        except TimeoutError:
            if running.cancel():  # it has not begun
                raise _too_slow(LONGEST_TRANSACTION) from None
            raise outcome_unknown(f"no answer for {duration(LONGEST_TRANSACTION)}") from None


def _too_slow(seconds: float) -> UnavailableError:
    return UnavailableError(
        Reason.STORAGE,
        "the coordinator's database is too slow or does not answer; nothing was changed",
        expected=f"an answer within {duration(seconds)}",
        next_step="Check the database, then try again",
    )
