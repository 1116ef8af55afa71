"""Checks signed documents before the coordinator stores them, so that callers learn of mistakes early.

These checks protect no keys: custodians, workers and owners check everything again. The reason codes are the same as
the custodians'.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from keyquorum_coordinator.jobs.stored.ledger_entries import decision_of, submission_entry
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.jobs.stored.store import NewJob
from keyquorum_coordinator.jobs.stored.uploads import ArtifactState
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.cache import Cache
from keyquorum_core.crypto.signing import PublicIdentity, peek_payload
from keyquorum_core.entries.types import JobSubmitted
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.job.manifest import Manifest, ResultStatement, peek_manifest
from keyquorum_core.policy import facts as policy_facts
from keyquorum_core.policy.engine import CedarDecision
from keyquorum_core.release.clocks import compared
from keyquorum_core.release.key_request import KeyRequest

MAX_MANIFEST = 1 << 20
_KEPT_FACTS = 1024


@dataclass(frozen=True, slots=True)
class StoredJobFacts:
    """The facts from a stored manifest that leaves and limits need. Digests are lower-case hex."""

    manifest: Manifest
    manifest_sha256: str
    owner_recipient_sha256: str


_facts: Cache[str, StoredJobFacts] = Cache(_KEPT_FACTS)


def facts_of(job: StoredJob) -> StoredJobFacts:
    """The facts of a job whose manifest was admitted. They are cached, so that releases don't wait for parsing."""
    known = _facts.use(job.job_id)
    if known is not None:
        return known
    payload = peek_payload(job.manifest, manifests.MANIFEST_TYPE, "manifest")
    manifest = manifests.parse(payload)
    facts = StoredJobFacts(
        manifest, hashlib.sha256(payload).hexdigest(), hashlib.sha256(manifest.owner_hpke).hexdigest()
    )
    _facts[job.job_id] = facts
    return facts


class EpochLookup(Protocol):
    """The known key epochs: the state of one (None if unknown), and all of them in order."""

    def state(self, key_id: str, epoch: int) -> str | None: ...
    def all(self) -> Sequence[tuple[str, int]]: ...


def admit(
    envelope: bytes,
    caller: str,
    now: int,
    epochs: EpochLookup,
    decide: Callable[[policy_facts.JobFacts], CedarDecision],
) -> NewJob:
    """The job that a manifest asks for. ``decide`` applies the coordinator's policy, and raises for a denied job.

    Raises ``TOO_LARGE``, ``SIGNATURE…``, ``UNKNOWN_OWNER`` (the manifest's owner is not the caller), ``NOT_YET_VALID``,
    ``EXPIRED``, ``UNKNOWN_KEY``, ``EPOCH``, ``KEY_STATE``.
    """
    _check_size(envelope)
    claimed = peek_manifest(envelope)
    manifest, payload = manifests.open_manifest(envelope, claimed.signer)
    _check_caller(manifest.owner, caller)
    _check_window(manifest, now)
    _check_epoch(manifest, epochs)
    job_id = manifests.job_id(payload)
    decision = decide(policy_facts.JobFacts.of(manifest, job_id))
    return NewJob(
        job_id=job_id,
        owner=manifest.owner,
        owner_fingerprint=manifest.owner_identity.fingerprint,
        key_id=manifest.key_id,
        epoch=manifest.epoch,
        manifest=envelope,
        not_after=manifest.not_after,
        leaf=submission_entry(manifest, payload, now, decision_of(decision)),
    )


@dataclass(frozen=True, slots=True)
class AdmittedRequest:
    """A key request that the coordinator may pass to custodians. Only its ledger leaf is stored."""

    envelope: bytes
    request: KeyRequest
    job_id: str
    payload_sha256: str
    leaf: JobSubmitted


def admit_key_request(
    envelope: bytes,
    caller: str,
    now: int,
    epochs: EpochLookup,
    decide: Callable[[policy_facts.JobFacts], CedarDecision],
) -> AdmittedRequest:
    """As :func:`admit`, for a key request: the owner wants a key for its own data."""
    _check_size(envelope)
    request = KeyRequest.verify_named(envelope, lambda claimed: claimed.signer)
    _check_caller(request.owner, caller)
    _check_window(request, now)
    _check_epoch(request, epochs)
    payload = request.payload()
    job_id = manifests.job_id(payload)
    decision = decide(policy_facts.JobFacts.of(request, job_id))
    leaf = submission_entry(request, payload, now, decision_of(decision))
    return AdmittedRequest(envelope, request, job_id, hashlib.sha256(payload).hexdigest(), leaf)


def _check_size(envelope: bytes) -> None:
    if len(envelope) > MAX_MANIFEST:
        raise MalformedError(
            Reason.TOO_LARGE,
            "the manifest is too large",
            expected=f"at most {MAX_MANIFEST} bytes",
            actual=len(envelope),
        )


def _check_caller(owner: str, caller: str) -> None:
    if owner != caller:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the manifest's owner is not the caller that the TLS certificate names",
            expected=caller,
            actual=owner,
        )


def _check_window(manifest: Manifest | KeyRequest, now: int) -> None:
    try:
        manifests.check_window(manifest, now, for_owner=True)
    except RefusedError as error:
        if manifest.not_before <= manifest.issued_at:  # it was valid by the owner's clock
            error.next_step = (
                f"If it was signed just now, the owner's clock is {compared(manifest.issued_at - now)} the"
                f" coordinator's: correct the wrong one. Otherwise: {error.next_step}"
            )
        raise


def _check_epoch(manifest: Manifest | KeyRequest, epochs: EpochLookup) -> None:
    state = epochs.state(manifest.key_id, manifest.epoch)
    if state is None:
        raise _unknown(manifest, epochs.all())
    if state not in ("active", "retired"):  # custodians decide which jobs a retired epoch still serves
        raise RefusedError(
            Reason.KEY_STATE,
            f"key {manifest.key_id} epoch {manifest.epoch} is not in use",
            expected="an epoch that is active or retired",
            actual=state,
            next_step="Use a copy of the data that was rewrapped in time. For new work, use the key's newest epoch.",
        )


def _unknown(manifest: Manifest | KeyRequest, known: Sequence[tuple[str, int]]) -> RefusedError:
    numbers = [epoch for key_id, epoch in known if key_id == manifest.key_id]
    if not numbers:
        return RefusedError(
            Reason.UNKNOWN_KEY,
            "no custodian knows this key",
            expected=", ".join(sorted({key_id for key_id, _ in known}))[:200] or "a key that a ceremony has created",
            actual=manifest.key_id,
        )
    return RefusedError(
        Reason.EPOCH,
        f"key {manifest.key_id} has no such epoch",
        expected=", ".join(map(str, numbers))[:200],
        actual=manifest.epoch,
    )


def check_key_commitment(job: StoredJob, envelope: bytes, bundle: ArtifactState) -> None:
    """Check that the owner's signed opening is for this job and names the stored bundle.

    Raises ``SIGNATURE…``, ``WRONG_JOB``, ``STATE`` (the bundle is not complete), ``DIGEST`` (a different bundle).
    """
    opening = manifests.open_opening(envelope, facts_of(job).manifest.signer, job.job_id)
    if not bundle.complete:
        raise StateError(
            Reason.STATE,
            f"the bundle of job {job.job_id} is not complete",
            expected=f"{opening.bundle_size} bytes",
            actual=f"{bundle.committed} bytes",
            next_step="Upload the rest, then commit again",
        )
    _check_digest("bundle", bundle, opening.bundle_size, opening.bundle_sha256)


def check_statement(
    job: StoredJob, envelope: bytes, evidence: bytes | None, artifacts: Mapping[str, ArtifactState] | None
) -> tuple[JobState, KeyquorumError | None]:
    """The job's final state according to the worker's result statement. The key in the recorded evidence must have
    signed the statement. ``artifacts`` is None for the statement of a rank whose artifacts only the first rank reads.

    Raises ``SIGNATURE…``, ``WRONG_JOB``, ``DIGEST`` (an artifact is missing or differs from the statement), ``STATE``
    (no release to this worker is recorded, so the owner could not verify the statement).
    """
    if evidence is None:
        raise StateError(
            Reason.STATE,
            f"no release of job {job.job_id} to worker {job.worker} is recorded",
            expected="a release before the result statement",
            next_step="Ask for the release again with the same evidence, then send the statement again",
        )
    signer = PublicIdentity.from_bytes(EvidenceDocument.parse(evidence).signing_key)
    statement = manifests.open_result(envelope, signer, job.job_id)
    if artifacts is None:
        return job.state, None
    for kind, artifact in statement.artifacts.items():
        stored = artifacts[kind]
        if not stored.complete:
            raise RefusedError(
                Reason.DIGEST,
                f"the {kind} of job {job.job_id} is not complete",
                expected=f"{artifact.size} bytes",
                actual=f"{stored.committed} bytes",
                next_step="Upload the rest, then send the statement again",
            )
        _check_digest(kind, stored, artifact.size, artifact.sha256)
    if statement.outcome == "completed":
        return JobState.COMPLETED, None
    return JobState.FAILED, _failure(statement)


def _failure(statement: ResultStatement) -> RefusedError:
    return RefusedError(
        Reason.JOB_FAILED,
        f"the job ended as {statement.outcome}" + (f": {statement.reason}" if statement.reason else ""),
        expected="completed",
        actual=f"{statement.outcome}, exit code {statement.exit_code}",
        next_step="Read the job's log",
    )


def _check_digest(kind: str, stored: ArtifactState, size: int, sha256: str) -> None:
    if (stored.committed, stored.sha256.hex()) != (size, sha256):
        raise RefusedError(
            Reason.DIGEST,
            f"the stored {kind} is not the one in the signed document",
            expected=f"{size} bytes, SHA-256 {sha256}",
            actual=f"{stored.committed} bytes, SHA-256 {stored.sha256.hex()}",
        )
