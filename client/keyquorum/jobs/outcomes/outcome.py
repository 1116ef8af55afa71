"""Reads the coordinator's answer for a finished job, and explains why there may be no result."""

from __future__ import annotations

from dataclasses import replace

from google.protobuf.message import DecodeError

from keyquorum.jobs.job import FINAL_STATES, Job
from keyquorum.jobs.outcomes.verify import OutcomeBytes
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.release.protocol import Receipt
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified, to_verify


def outcome_from_wire(claimed: UnverifiedValue[pb.Outcome]) -> OutcomeBytes:
    """The parts of the coordinator's answer. None of them is verified yet."""
    message = to_verify(claimed)
    return replace(_release(message, message.job), ranks=tuple(_release(each, message.job) for each in message.ranks))


def outcome_from_bytes(data: bytes) -> OutcomeBytes:
    """The same for a serialised ``Outcome``. Raises :class:`MalformedError`."""
    try:
        return outcome_from_wire(as_unverified(pb.Outcome.FromString(data)))
    except DecodeError:
        raise MalformedError(Reason.MALFORMED, "the worker's proof cannot be read") from None


def _release(message: pb.Outcome, job: pb.Job) -> OutcomeBytes:
    receipts = tuple(
        (
            Receipt(r.custodian, r.key_id, r.epoch, r.window, r.sealed_sha256, r.signature, r.identity_signature),
            r.window_statement,
        )
        for r in message.receipts
    )
    return OutcomeBytes(
        job.manifest,
        job.opening,
        message.leaf,
        message.leaf_proof,
        message.evidence,
        receipts,
        message.statement,
    )


def no_statement(job: Job) -> KeyquorumError:
    """The error for a job without a result that a worker signed. Its text is what the coordinator reports."""
    if job.state == "completed":
        return RefusedError(
            Reason.SIGNATURE_MISSING,
            "the coordinator reports that the job completed, but sent no result statement of a worker",
            expected="a result statement signed by an attested worker",
            actual="nothing",
            details={"job": job.id},
        )
    if job.state not in FINAL_STATES:
        return StateError(Reason.STATE, f"job {job.id} has not finished yet", actual=job.state)
    said, next_step = ("", "") if job.error is None else _explained(job.error)
    return StateError(
        Reason.JOB_FAILED if job.state == "failed" else Reason.STATE,
        f"the coordinator reports that job {job.id} ended as {job.state}, and no worker signed a result{said}",
        expected="a result",
        actual=job.state,
        next_step=next_step,
        details={"job": job.id} | ({} if job.error is None else {"cause": str(job.error.reason)}),
    )


def _explained(error: KeyquorumError) -> tuple[str, str]:
    """The end of the message, and a next step. Custodians that all refuse a grant are not "missing"."""
    reasons = set(error.details.values())
    if error.reason is Reason.NO_QUORUM and reasons and all(each.startswith(f"{Reason.GRANT}: ") for each in reasons):
        step = "Ask the data's owner for another grant with `keyquorum grant request`."
        return f": {'; '.join(sorted(reasons))}", step
    return f": {error}", ""
