"""Makes the ledger's leaves about jobs from the stored data."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from functools import partial

from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import ranks
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.storage.database import ArtifactRow, JobRow
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_coordinator.storage.rows import copies
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.unverified_hardware import claims_development
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.entries.types import (
    NO_POLICY,
    NOTHING,
    JobDenied,
    JobSubmitted,
    PolicyDecision,
    ResultEntry,
    ResultOfRanks,
)
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.policy.engine import CedarDecision
from keyquorum_core.release.key_request import KeyRequest, open_request, peek_request

_DECIDED = ("policy_sha256", "policy_version", "decision_sha256")
_EVIDENCE = "SELECT evidence FROM releases WHERE job_id = ? AND worker = ?"
_WITHOUT_ERROR = {
    JobState.COMPLETED: "",
    JobState.FAILED: str(Reason.JOB_FAILED),
    JobState.CANCELLED: "CANCELLED",
    JobState.EXPIRED: str(Reason.EXPIRED),
}


def _sha256(data: bytes | None) -> str:
    return hashlib.sha256(data or b"").hexdigest()


def _job(manifest: Manifest | KeyRequest, payload_sha256: str, job_id: str) -> dict[str, str | int]:
    return {
        "job_id": job_id,
        "manifest_sha256": payload_sha256,
        "owner_sha256": _sha256(manifest.owner_identity.to_bytes()),
        "key_id": manifest.key_id,
        "epoch": manifest.epoch,
    }


def submission_entry(
    manifest: Manifest | KeyRequest, payload: bytes, now: int, decision: PolicyDecision = NO_POLICY
) -> JobSubmitted:
    """The leaf for a submitted manifest or key request. ``decision`` is the coordinator's policy decision.

    A key request has no regions, because no worker gets its key."""
    return JobSubmitted(
        **_job(manifest, _sha256(payload), manifests.job_id(payload)),  # type: ignore[arg-type]
        **decision.members(),  # type: ignore[arg-type]
        classification=manifest.classification,
        export_control=manifest.export_control,
        regions=manifest.regions if isinstance(manifest, Manifest) else (),
        time=now,
    )


def decision_of(decision: CedarDecision) -> PolicyDecision:
    """A policy decision in the form that leaves contain."""
    return PolicyDecision(decision.bundle_digest, decision.bundle_version, decision.digest.hex())


def denying_decision(error: KeyquorumError) -> PolicyDecision:
    """The policy decision in a refusal's details. ``NO_POLICY`` if another check refused, or the details are
    invalid."""
    policy, version, decision = (error.details.get(name, "") for name in _DECIDED)
    sound = (
        SHA256_HEX.fullmatch(policy) and SHA256_HEX.fullmatch(decision) and re.fullmatch("[1-9][0-9]{0,14}", version)
    )
    return PolicyDecision(policy, int(version), decision) if sound and NOTHING not in (policy, decision) else NO_POLICY


def denial_of_submission(envelope: bytes, caller: str, error: RefusedError, now: int) -> JobDenied | None:
    """The leaf for a refused manifest or key request that ``caller`` signed itself. None for any other document:
    otherwise callers could fill the ledger with refusals in the name of other owners."""
    try:
        asked = open_request(envelope, peek_request(envelope).document.signer)
    except KeyquorumError:
        return None
    manifest, payload = asked.document, asked.payload
    if manifest.owner != caller:
        return None
    return JobDenied(
        **_job(manifest, _sha256(payload), manifests.job_id(payload)),  # type: ignore[arg-type]
        **denying_decision(error).members(),  # type: ignore[arg-type]
        intent_sha256=NOTHING,
        seat="coordinator",
        reason=str(error.reason),
        time=now,
    )


def denial_of_release(
    manifest: Manifest | KeyRequest,
    manifest_sha256: str,
    job_id: str,
    intent: bytes,
    seat: str,
    error: KeyquorumError,
    now: int,
) -> JobDenied:
    """The leaf for a custodian's refusal of the release that leaf ``intent`` announced, with its policy decision."""
    return JobDenied(
        **_job(manifest, manifest_sha256, job_id),  # type: ignore[arg-type]
        **denying_decision(error).members(),  # type: ignore[arg-type]
        intent_sha256=leaf_hash(intent).hex(),
        seat=seat,
        reason=str(error.reason),
        time=now,
    )


def result_entry(session: Session, row: JobRow, now: int, error: KeyquorumError | None) -> ResultEntry:
    """The leaf about how a job ended. Call this in the transaction that ends the job."""
    state = JobState(row.state)
    digests = {"result": NOTHING, "log": NOTHING}
    evidence = None
    if row.statement:
        found = within(session).execute(_EVIDENCE, (row.job_id, row.worker)).fetchall()
        evidence = found[0][0] if found else None
        for artifact in copies(within(session), ArtifactRow, "job_id = ? AND complete", row.job_id):
            if artifact.kind in digests:
                digests[artifact.kind] = (artifact.sha256 or b"").hex()
    leaf: Callable[..., ResultEntry] = ResultEntry
    machines = [evidence]
    if row.statement and len(ranks.names(session, row.job_id)) > 1:
        machines += [each.evidence for each in ranks.of_job(session, row.job_id)[1:]]
        leaf = partial(ResultOfRanks, ranks_evidence_sha256=tuple(map(_sha256, machines)))
    return leaf(
        job_id=row.job_id,
        outcome=str(state),
        reason=str(error.reason) if error is not None and state is not JobState.COMPLETED else _WITHOUT_ERROR[state],
        statement_sha256=_sha256(row.statement),
        evidence_sha256=_sha256(evidence),
        result_sha256=digests["result"],
        log_sha256=digests["log"],
        development=any(claims_development(EvidenceDocument.parse(each)) for each in machines if each),
        time=now,
    )
