"""Writes domain values as protobuf messages."""

from __future__ import annotations

from collections.abc import Iterable

from keyquorum_coordinator.admin.ceremonies.driver import CeremonyProgress
from keyquorum_coordinator.admin.ceremonies.manager import KeyEpoch, StoredCeremony
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.jobs.releasing.releases import ReleaseRecord
from keyquorum_coordinator.jobs.stored.records import StoredJob, StoredJobEvent
from keyquorum_coordinator.jobs.stored.uploads import ArtifactState
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.readiness.findings import Finding
from keyquorum_runtime.rpc.errors import to_status


def job_message(job: StoredJob) -> pb.Job:
    message = pb.Job(
        job_id=job.job_id,
        state="cancelled" if job.cancelling else job.state,
        priority=job.priority,
        sealed_name=job.sealed_name,
        idempotency_mac=job.idempotency_mac,
        owner=job.owner,
        key_id=job.key_id,
        epoch=job.epoch,
        created_at=job.created_at,
        updated_at=job.updated_at,
        worker=job.worker,
        manifest=job.manifest,
        opening=job.opening,
        rank=job.rank,
        seat=job.seat,
    )
    if job.error is not None:
        message.error.CopyFrom(to_status(job.error))
    return message


def event_message(event: StoredJobEvent) -> pb.JobEvent:
    message = pb.JobEvent(sequence=event.sequence, time=event.time, state=event.state, detail=event.detail)
    if event.error is not None:
        message.error.CopyFrom(to_status(event.error))
    return message


def artifact_message(state: ArtifactState) -> pb.ArtifactState:
    return pb.ArtifactState(
        job_id=state.job_id,
        kind=state.kind,
        committed=state.committed,
        complete=state.complete,
        size=state.committed if state.complete else 0,
        sha256=state.sha256,
    )


def key_message(key: KeyEpoch) -> pb.Key:
    return pb.Key(
        key_id=key.key_id,
        epoch=key.epoch,
        state=key.state,
        certificate=key.certificate,
        ceremony_id=key.ceremony_id,
        created_at=key.created_at,
        retired_at=key.retired_at,
        ended_at=key.ended_at,
        stale=key.stale,
    )


def ceremony_event(progress: CeremonyProgress) -> pb.CeremonyEvent:
    return pb.CeremonyEvent(
        ceremony_id=progress.ceremony_id,
        step=progress.step,
        custodian=progress.custodian,
        done=progress.done,
        total=progress.total,
        certificate=progress.certificate,
        waiting=progress.waiting,
        note=progress.note,
        statements=progress.statements,
    )


def ceremony_message(record: StoredCeremony) -> pb.Ceremony:
    message = pb.Ceremony(
        ceremony_id=record.ceremony_id,
        kind=record.kind,
        key_id=record.key_id,
        epoch=record.epoch,
        step=record.step,
        present=record.present,
        waiting=record.waiting,
        plan=record.plan,
        created_at=record.created_at,
        updated_at=record.updated_at,
        receipts=[
            pb.CeremonyReceipt(custodian=name, receipt=receipt) for name, receipt in sorted(record.receipts.items())
        ],
    )
    if record.error is not None:
        message.error.CopyFrom(to_status(record.error))
    return message


def outcome_message(
    job: StoredJob, record: ReleaseRecord | None, proof: bytes, ranks: Iterable[tuple[ReleaseRecord, bytes]] = ()
) -> pb.Outcome:
    """``ranks`` has the releases to the ranks from 1 on, each with its proof."""
    message = pb.Outcome(
        job=job_message(job), statement=job.statement, ranks=[release_message(*each) for each in ranks]
    )
    message.MergeFrom(release_message(record, proof))
    return message


def release_message(record: ReleaseRecord | None, proof: bytes) -> pb.Outcome:
    message = pb.Outcome()
    if record is not None:
        message.leaf = record.leaf
        message.leaf_proof = proof
        message.evidence = record.evidence
        for receipt in record.receipts:
            message.receipts.add(
                custodian=receipt.custodian,
                key_id=receipt.key_id,
                epoch=receipt.epoch,
                window=receipt.window,
                sealed_sha256=receipt.sealed_sha256,
                signature=receipt.signature[:64],
                identity_signature=receipt.signature[64:],
                window_statement=receipt.window_statement,
            )
    return message


def finding_message(finding: Finding) -> pb.ClusterFinding:
    return pb.ClusterFinding(
        critical=finding.critical, degrades=finding.degrades, about=finding.about, text=finding.text
    )


def health_messages(fanout: Fanout) -> list[pb.CustodianHealth]:
    out = []
    for name in sorted(fanout.links):
        link = fanout.links[name]
        error = link.last_error
        out.append(
            pb.CustodianHealth(
                custodian=name,
                jurisdiction=link.jurisdiction,
                reachable=link.connected,
                regions=[each[:64] for each in link.described.regions[:1024]] if link.described else (),
                reads_file_names=[each[:64] for each in link.described.reads_file_names[:1024]]
                if link.described
                else (),
                circuit=link.circuit_state(),
                latency_ms=1000 * link.latency.mean,
                latency_p95_ms=1000 * link.latency.p95,
                last_error=_why(error) if error is not None and not link.connected else "",
                clock_skew_ms=int(1000 * (link.clock_skew - fanout.clock_error())) if link.described else 0,
            )
        )
    return out


def _why(error: KeyquorumError) -> str:
    return f"{error.reason}: {error.message}" + (f": {error.actual}" if error.actual else "")


def revocations_message(document: bytes, fanout: Fanout) -> pb.RevocationsState:
    return pb.RevocationsState(
        document=document,
        custodians=[
            pb.CustodianRevocations(custodian=link.id, version=link.revocations[0], digest=link.revocations[1])
            for link in fanout.links.values()
        ],
    )
