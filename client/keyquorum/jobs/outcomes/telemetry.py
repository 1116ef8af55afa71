"""Fetches a worker's telemetry, verifies it and decrypts it.

Each batch must be signed by the key in the worker's evidence, follow the previous batch of the chain, and be in the
ledger under a checkpoint that a quorum cosigned. So a coordinator cannot remove, change, reorder or invent batches. It
can only withhold the newest ones. This is visible, because the batch that ends the chain is then missing.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass

import grpc.aio

from keyquorum.cluster.connection import ClientConnection
from keyquorum.jobs.outcomes.verify import VerifiedRelease
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.entries.types import TelemetryEntry as TelemetryLeaf
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.telemetry import (
    TIMED_STEPS,
    Batch,
    TelemetryChain,
    TelemetryEvent,
    open_records,
    worker_digest,
)
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.merkle import verify_inclusion
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import to_verify

_SECONDS = 120.0
_MOST = 16384
_MOST_BYTES = 128 << 20


@dataclass(frozen=True, slots=True)
class BatchBytes:
    """A batch from the coordinator, not verified. ``leaf_proof`` is empty until a quorum has cosigned a checkpoint that
    includes the batch."""

    statement: bytes
    content: bytes
    leaf: bytes
    leaf_proof: bytes


@dataclass(frozen=True, slots=True)
class TelemetryRecord:
    """One telemetry record. ``time`` is in unix seconds, from the worker's clock. ``logged`` says whether it is proven
    that the ledger contains the record's batch."""

    time: int
    event: str
    values: dict[str, str | int]
    batch: int
    logged: bool

    def as_dict(self) -> dict[str, object]:
        """The record as JSON values."""
        return {
            "time": self.time,
            "event": self.event,
            "values": self.values,
            "batch": self.batch,
            "logged": self.logged,
        }


@dataclass(frozen=True, slots=True)
class Telemetry:
    """A worker's telemetry for one job.

    ``complete`` is true if the worker signed that no more records follow. ``reason`` is ``LEASE`` if the worker had to
    give up the key, and otherwise empty. ``others`` counts the batches that were skipped because another worker signed
    them.
    """

    job_id: str
    worker_sha256: str
    records: tuple[TelemetryRecord, ...]
    batches: int
    complete: bool
    reason: str
    others: int

    @property
    def time_shares(self) -> dict[str, float]:
        """How the worker's time was divided, in shares from 0 to 1: the waits for ``attestation``, ``software`` and
        ``data``, the ``program``, and the ``rest``. It is empty until the job has ended, and under a grant that limits
        or reviews the results."""
        ended = next((record.values for record in self.records if record.event == "ended"), {})
        spent = {name.removesuffix("_ms"): value for name, value in ended.items() if isinstance(value, int)}
        if spent.get("total", 0) <= 0:
            return {}
        shares = {step: spent.get(step, 0) / spent["total"] for step in TIMED_STEPS}
        return shares | {"rest": max(0.0, 1 - sum(shares.values()))}

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            "job_id": self.job_id,
            "worker_sha256": self.worker_sha256,
            "batches": self.batches,
            "complete": self.complete,
            "reason": self.reason,
            "others": self.others,
            "time_shares": self.time_shares,
            "records": [record.as_dict() for record in self.records],
        }


async def fetch_batches(connection: ClientConnection, job_id: str) -> list[BatchBytes]:
    """Fetch a job's telemetry from the coordinator, without verifying it. Raises the coordinator's error, and
    :class:`MalformedError` (``TOO_LARGE``)."""
    backoff = connection.backoff()
    while True:
        try:
            return await _batches(connection, job_id)
        except grpc.aio.AioRpcError as error:
            await connection.pause(error, backoff)


async def _batches(connection: ClientConnection, job_id: str) -> list[BatchBytes]:
    out: list[BatchBytes] = []
    total = 0
    request = pb.GetTelemetryRequest(job_id=job_id)
    async with aclosing(connection.stream(connection.jobs.GetTelemetry, request, timeout=_SECONDS)) as batches:
        async for claimed in batches:
            each = to_verify(claimed)
            total += len(each.statement) + len(each.content)
            if len(out) >= _MOST or total > _MOST_BYTES:
                raise MalformedError(
                    Reason.TOO_LARGE, "the coordinator sends too much telemetry", expected=f"{_MOST_BYTES} bytes"
                )
            out.append(BatchBytes(each.statement, each.content, each.leaf, each.leaf_proof))
    return out


def verify_telemetry(
    batches: Sequence[BatchBytes],
    release: VerifiedRelease,
    key: DerivedKey,
    *,
    roster: Roster,
    quorum: Quorum,
    now: int,
) -> Telemetry:
    """Verify and decrypt the batches of the worker that got the job's key in ``release``.

    Raises :class:`RefusedError` or :class:`MalformedError` at the first invalid batch: ``SIGNATURE…``, ``WRONG_JOB``,
    ``DIGEST``, ``LEAF``, ``LEDGER_…``, ``ARTIFACT``.
    """
    job, signer = release.binding.job_id, release.signer
    maker, worker = signer.to_bytes(), worker_digest(signer)
    purpose = key.purpose_key("telemetry")
    chain = TelemetryChain(job, signer)
    records: list[TelemetryRecord] = []
    others = 0
    for each in batches:
        if Batch.peek(each.statement).worker != worker:
            others += 1
            continue
        batch = chain.take(each.statement)
        logged = _check_logged(each, batch, roster, quorum, now)
        opened: tuple[TelemetryEvent, ...] = open_records(purpose, each.content, batch, maker)
        records += [
            TelemetryRecord(record.time, record.event, dict(record.values), batch.sequence, logged) for record in opened
        ]
    reason = chain.last.reason if chain.last is not None else ""
    return Telemetry(job, worker, tuple(records), chain.length, chain.complete, reason, others)


def _check_logged(each: BatchBytes, batch: Batch, roster: Roster, quorum: Quorum, now: int) -> bool:
    """Check the batch's leaf, and that the ledger contains it. False if no quorum has cosigned such a checkpoint
    yet."""
    leaf = TelemetryLeaf.parse(each.leaf)
    for what, expected, actual in (
        ("job", batch.job_id, leaf.job_id),
        ("worker", batch.worker, leaf.worker_sha256),
        ("sequence", str(batch.sequence), str(leaf.sequence)),
        ("batch before", batch.previous_sha256, leaf.previous_sha256),
        ("statement", hashlib.sha256(each.statement).hexdigest(), leaf.statement_sha256),
        ("content", batch.content_sha256, leaf.content_sha256),
        ("end", str(batch.last), str(leaf.last)),
    ):
        if expected != actual:
            raise RefusedError(
                Reason.LEAF, f"the batch and its ledger entry differ: {what}", expected=expected, actual=actual
            )
    if not each.leaf_proof:
        return False
    if roster.log_key is None:
        raise RefusedError(Reason.LEDGER_ORIGIN, "the roster names no ledger, so its entries can't be verified")
    proof = TlogProof.parse(each.leaf_proof)
    checkpoint = LogTrust(roster.log_key, roster.witnesses(), quorum).verify(proof.checkpoint, now=now).checkpoint
    verify_inclusion(leaf.hash(), proof.index, checkpoint.size, proof.proof, checkpoint.root)
    return True
