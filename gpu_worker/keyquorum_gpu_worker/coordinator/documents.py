"""Verifies the documents of a job that come from the coordinator, before the worker starts the job."""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.ceremony.certified import open_certificate, peek_certificate
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import (
    Manifest,
    Opening,
    check_window,
    job_id,
    open_manifest,
    open_opening,
    peek_manifest,
    subject,
)
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.succession import MAX_EARLIER, earlier_rosters
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.claimed import Claimed, to_verify

__all__ = ["JobDocuments", "open_documents", "rules_of"]


@dataclass(frozen=True, slots=True)
class JobDocuments:
    """A job's verified documents.

    ``payload`` is the manifest's payload, exactly as signed. ``quorum`` is the quorum rule in the certificate of the
    key's epoch. ``terms`` are the lease terms in that certificate, or None if there is no certificate.
    """

    job_id: str
    manifest: Manifest
    payload: bytes
    opening: Opening
    quorum: Quorum
    terms: LeaseTerms | None = None

    @property
    def binding(self) -> JobBinding:
        """The values that every statement about this job must contain."""
        return JobBinding(self.job_id, subject(self.payload), self.manifest.key_id, self.manifest.epoch)


def open_documents(claimed: Claimed[pb.Job], roster: Roster, now: int) -> JobDocuments:
    """Verify the documents of a job from the coordinator.

    The worker takes the owner's identity from the manifest and checks that this owner signed all documents. The
    custodians check whether the owner may use the key. Raises :class:`MalformedError` and :class:`RefusedError`, with
    ``SIGNATURE…``, ``WRONG_JOB``, ``NOT_YET_VALID`` or ``EXPIRED``. For the certificate of the key's epoch the reason
    is ``ROSTER``, ``CEREMONY``, ``QUORUM_RULE`` or ``EPOCH``.
    """
    job = to_verify(claimed)
    peeked = peek_manifest(job.manifest)
    manifest, payload = open_manifest(job.manifest, peeked.signer)
    if job_id(payload) != job.job_id:
        raise RefusedError(
            Reason.WRONG_JOB,
            "the coordinator sent the manifest of another job",
            expected=job.job_id[:32],
            actual=job_id(payload),
        )
    opening = open_opening(job.opening, manifest.signer, job.job_id)
    check_window(manifest, now)
    return JobDocuments(job.job_id, manifest, payload, opening, *rules_of(claimed, manifest, roster))


def rules_of(claimed: Claimed[pb.Job], manifest: Manifest, roster: Roster) -> tuple[Quorum, LeaseTerms | None]:
    """The quorum rule and the lease terms of the manifest's epoch."""
    job = to_verify(claimed)
    plan = _certified(job, manifest, roster) if job.certificate else None
    if plan is None:
        return roster.quorum_of(), None
    return plan.quorum, LeaseTerms(plan.policy.lease_seconds, plan.policy.reattest_seconds)


def _certified(job: pb.Job, manifest: Manifest, roster: Roster) -> CeremonyPlan | None:
    """The plan in the epoch's certificate.

    Custodians of the worker's roster or of an earlier one must have signed it. The worker's roster contains the digests
    of earlier rosters. Returns None if the epoch belongs to a newer roster with the same quorum rule. The worker then
    continues without the certificate, as if the coordinator had sent none.
    """
    known = earlier_rosters(roster, list(job.rosters)[:MAX_EARLIER])
    try:
        plan = open_certificate(job.certificate, [roster, *known.values()]).plan
    except RefusedError as error:
        if error.reason is Reason.ROSTER and peek_certificate(job.certificate).plan.quorum == roster.quorum_of():
            return None
        raise
    if (plan.key_id, plan.epoch) != (manifest.key_id, manifest.epoch):
        raise RefusedError(
            Reason.EPOCH,
            "the coordinator sent the certificate of another epoch",
            expected=f"{manifest.key_id} epoch {manifest.epoch}",
            actual=f"{plan.key_id} epoch {plan.epoch}",
        )
    return plan
