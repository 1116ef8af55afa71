"""Stores workers' telemetry: signed batches in order, with encrypted records. The ledger records each batch.

A batch is accepted from a worker that received the job's key. It must be signed with the key that the worker's evidence
binds, and be the next one in its chain. It may also come after the worker lost the job or the job ended, because
workers report then that they wiped the data. These checks only keep the store in order: owners verify everything again.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.admission import facts_of
from keyquorum_coordinator.jobs.releasing.releases import ReleaseRunner
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.store import Also, JobStore
from keyquorum_coordinator.ledger.outbox import enter, request_id
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.storage.database import Database, TelemetryRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_coordinator.storage.rows import add_row, copies
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.unverified_hardware import claims_development
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.entries.types import TelemetryEntry as TelemetryLeaf
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.job.telemetry import MAX_CONTENT, NO_BATCH, Batch, check_content, open_batch
from keyquorum_core.ledger.tlog_proof import TlogProof

MAX_JOB_BYTES = 64 << 20
"""Limit for the encrypted records of one job, from all its workers together."""
_READ = 32
_NEWEST = "job_id = ? AND worker_sha256 = ? ORDER BY sequence DESC LIMIT 1"
_KEPT = "SELECT SUM(size) FROM telemetry WHERE job_id = ?"


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """A batch as the owner gets it. ``leaf_proof`` is empty until a quorum of witnesses has cosigned its leaf."""

    worker: str
    statement: bytes
    content: bytes
    leaf: bytes
    leaf_proof: bytes


class TelemetryStore:
    """The telemetry of all jobs. ``on_leaf`` is called when a batch's leaf is in the outbox."""

    def __init__(
        self,
        database: Database,
        jobs: JobStore,
        releases: ReleaseRunner,
        sequencer: Sequencer,
        *,
        clock: Callable[[], float] = time.time,
        on_leaf: Callable[[], None] = lambda: None,
    ) -> None:
        self._database = database
        self._jobs = jobs
        self._releases = releases
        self._sequencer = sequencer
        self._clock = clock
        self._on_leaf = on_leaf

    async def take(self, peer: str, job_id: str, statement: bytes, content: bytes) -> None:
        """Store the next batch of this worker's chain. Sending a stored batch again changes nothing.

        Raises ``TOO_LARGE``, ``STATE`` (no release to this worker is recorded yet: try again), ``ROLE`` (another
        worker's job), ``DIGEST`` (not the next batch, or the records don't match), ``QUOTA``, and as
        :func:`open_batch`.
        """
        _check_size(content)
        evidence = await self._evidence(peer, job_id, statement)
        await self._database.write(await asyncio.to_thread(self.checked, peer, job_id, statement, content, evidence))
        self._on_leaf()

    def checked(self, peer: str, job_id: str, statement: bytes, content: bytes, evidence: bytes) -> Also:
        """Verify a batch of the worker with this evidence. Returns the work that stores it. Blocking."""
        _check_size(content)
        batch = open_batch(statement, PublicIdentity.from_bytes(EvidenceDocument.parse(evidence).signing_key), job_id)
        check_content(content, batch)
        now = int(self._clock())
        return lambda session: _store(session, peer, batch, statement, content, evidence, now)

    async def batches(self, job_id: str) -> AsyncGenerator[StoredBatch]:
        """All batches of a job: by worker in the order in which they began, and each worker's in the chain's order."""
        after = 0
        while True:
            query = select(TelemetryRow).where(TelemetryRow.job_id == job_id, TelemetryRow.number > after)
            rows = await self._database.read(
                lambda s, q=query: [  # type: ignore[misc]
                    (r.number, r.peer, r.worker_sha256, r.sequence, r.statement, r.content, r.leaf)
                    for r in s.scalars(q.order_by(TelemetryRow.number).limit(_READ))
                ]
            )
            for number, peer, worker, sequence, statement, content, leaf in rows:
                after = number
                yield StoredBatch(peer, statement, content, leaf, await self._proof(job_id, worker, sequence, leaf))
            if len(rows) < _READ:
                return

    async def _proof(self, job_id: str, worker: str, sequence: int, leaf: bytes) -> bytes:
        entry = await self._sequencer.append(leaf, request_id(TelemetryLeaf.TYPE, job_id, worker, str(sequence)))
        vouched = self._sequencer.witnessed
        if vouched is None or vouched.checkpoint.size <= entry.index:
            return b""
        path = await self._sequencer.inclusion(entry.index, vouched.checkpoint.size)
        return TlogProof(entry.index, path, vouched.encode()).encode()

    async def _evidence(self, peer: str, job_id: str, statement: bytes) -> bytes:
        """The evidence that binds the key with which this worker signs its batches."""
        begun = select(TelemetryRow.evidence).where(TelemetryRow.job_id == job_id, TelemetryRow.peer == peer)
        latest = begun.where(TelemetryRow.sequence == 0).order_by(TelemetryRow.number.desc()).limit(1)
        job = await self._jobs.get(job_id)
        if facts_of(job).manifest.options.nodes > 1:
            return await self._of_rank(peer, job_id, Batch.peek(statement).worker)
        if job.worker == peer:
            record = await self._releases.recorded(job_id)
            if record is not None and record.worker == peer:
                return record.evidence
        known = await self._database.read(lambda s: s.scalar(latest))
        if known is not None:
            return known
        if job.worker != peer:
            raise RefusedError(Reason.ROLE, f"worker {peer} does not hold job {job_id}", actual=job.state)
        raise StateError(
            Reason.STATE,
            f"no release of job {job_id} to worker {peer} is recorded yet",
            next_step="Try again later",
        )

    async def _of_rank(self, peer: str, job_id: str, signer: str) -> bytes:
        """Ranks can share a name, so their evidence is found by its signing key."""
        await self._releases.written(job_id)
        seated = select(RankRow.evidence).filter_by(job_id=job_id, worker=peer, signer=signer)
        begun = select(TelemetryRow.evidence).filter_by(job_id=job_id, peer=peer, worker_sha256=signer, sequence=0)
        known = await self._database.read(lambda session: session.scalar(seated) or session.scalar(begun))
        if known is not None:
            return known
        await self._jobs.held(job_id, peer)
        message = f"no release of job {job_id} to this rank is recorded yet"
        raise StateError(Reason.STATE, message, next_step="Try again later")


def _check_size(content: bytes) -> None:
    if len(content) > MAX_CONTENT:
        raise MalformedError(
            Reason.TOO_LARGE, "a telemetry batch is too large", expected=MAX_CONTENT, actual=len(content)
        )


def _store(
    session: Session, peer: str, batch: Batch, statement: bytes, content: bytes, evidence: bytes, now: int
) -> None:
    digest = hashlib.sha256(statement).hexdigest()
    newest = next(iter(copies(within(session), TelemetryRow, _NEWEST, batch.job_id, batch.worker)), None)
    if newest is not None and batch.sequence <= newest.sequence:
        numbered = {"job_id": batch.job_id, "worker_sha256": batch.worker, "sequence": batch.sequence}
        same = session.scalar(select(TelemetryRow.statement).filter_by(**numbered))
        if same == statement:
            return
        raise RefusedError(
            Reason.DIGEST, "a different telemetry batch with this number is already stored", actual=batch.sequence
        )
    expected = (0, NO_BATCH) if newest is None else (newest.sequence + 1, _sha256(newest.statement))
    if (batch.sequence, batch.previous_sha256) != expected or (newest is not None and newest.last):
        raise RefusedError(
            Reason.DIGEST,
            "the telemetry batch is not the next one in its chain",
            expected=f"batch {expected[0]} after {expected[1]}",
            actual=f"batch {batch.sequence} after {batch.previous_sha256}",
        )
    kept = within(session).execute(_KEPT, (batch.job_id,)).fetchall()[0][0]
    if (kept or 0) + len(content) > MAX_JOB_BYTES:
        raise RefusedError(
            Reason.QUOTA, "the job has too much telemetry", expected=f"at most {MAX_JOB_BYTES} bytes", actual=kept
        )
    leaf = TelemetryLeaf(
        job_id=batch.job_id,
        worker_sha256=batch.worker,
        evidence_sha256=_sha256(evidence),
        sequence=batch.sequence,
        previous_sha256=batch.previous_sha256,
        statement_sha256=digest,
        content_sha256=batch.content_sha256,
        records=batch.records,
        last=batch.last,
        development=claims_development(EvidenceDocument.parse(evidence)),
        time=now,
    )
    add_row(
        within(session),
        TelemetryRow,
        job_id=batch.job_id,
        worker_sha256=batch.worker,
        sequence=batch.sequence,
        peer=peer,
        statement=statement,
        content=content,
        size=len(content),
        leaf=leaf.to_bytes(),
        last=batch.last,
        evidence=evidence if batch.sequence == 0 else None,
    )
    enter(session, leaf, batch.job_id, batch.worker, str(batch.sequence))
    if batch.last:  # it can come after the job's end
        durable_objects.changed(session, durable_objects.JOB, batch.job_id)


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
