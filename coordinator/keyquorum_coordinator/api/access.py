"""What each caller may do with a job and its artifacts.

Invariants:

- An owner acts only on jobs whose manifest names it, and a delegate only within its limits.
- A worker acts only on the job that it holds.
- Another owner's job gives the same error as a missing one, so that no one finds job ids by trying.
"""

from __future__ import annotations

from keyquorum_coordinator.jobs.admission import (
    facts_of,
)
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.jobs.stored.row_updates import not_found
from keyquorum_coordinator.jobs.stored.states import FINAL
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.jobs.stored.uploads import WriteRight
from keyquorum_core.changes.delegations import STORE, Delegation, only_the_teams_key
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.attachments import APART_KINDS, SHARED_KIND
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS, RESUMED_FROM
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.ranks import CHECKPOINT_PARTS, RANK_KINDS
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_runtime.rpc.guard import AuthenticatedPeer

_MIB = 1 << 20
OUTPUT = ("result", "log")


class ArtifactAccess:
    """Who may read and write which artifact."""

    def __init__(self, jobs: JobStore, max_artifact_mib: int) -> None:
        self._jobs = jobs
        self._max_artifact = max_artifact_mib * _MIB

    async def may_stat(self, peer: AuthenticatedPeer, job_id: str, kind: str) -> StoredJob:
        if peer.role == "worker":
            return await self._jobs.held(job_id, peer.name)
        job = require_owned(peer, await self._jobs.get(job_id))
        # A job could tell granted data to its owner through the size of a rank's part, past limits and reviews.
        # A job with a grant has no checkpoints.
        if kind in RANK_KINDS and kind not in CHECKPOINT_PARTS:
            raise RefusedError(Reason.ROLE, "only the job's workers may use the part of a rank", actual=kind)
        return job

    async def may_upload(self, peer: AuthenticatedPeer, job_id: str, kind: str) -> WriteRight:
        """Owners write the bundle and a first checkpoint until the job is committed. The worker that holds the job
        writes the other kinds.

        The returned right is checked again in every transaction that changes the artifact, because an upload can take
        longer than the worker holds the job."""
        return self.write_right(peer, await self.may_stat(peer, job_id, kind), kind)

    def write_right(self, peer: AuthenticatedPeer, job: StoredJob, kind: str) -> WriteRight:
        job_id = job.job_id
        allowed: tuple[str, ...] = (*OUTPUT, *CHECKPOINT_KINDS) if peer.role == "worker" else ("bundle", *APART_KINDS)
        if peer.role != "worker" and _may_be_resumed(facts_of(job).manifest):
            allowed += CHECKPOINT_KINDS
        self._check_kind(kind, allowed, peer, "write", job)
        # No digest is checked here: parts have none, and that of a bundle in blocks is only claimed. So a delegate
        # could spoil the files of its team or a colleague, and with them all later jobs that share these files.
        if peer.delegation is not None and not (kind == "bundle" and _is_packed(facts_of(job).manifest)):
            require_own_job(peer, job)
        if peer.role == "worker":
            # The manifest's limit for output, plus room for encryption and packaging.
            output = facts_of(job).manifest.resources.output_mib * _MIB
            limit = min(self._max_artifact, output + output // 64 + 4 * _MIB)
            return WriteRight(limit, lambda session: self._jobs.check_output_write(session, job_id, peer.name))
        return WriteRight(self._max_artifact, lambda session: self._jobs.check_bundle_write(session, job_id))

    async def may_download(self, peer: AuthenticatedPeer, job_id: str, kind: str) -> None:
        job = await self.may_stat(peer, job_id, kind)
        allowed: tuple[str, ...] = (SHARED_KIND, *APART_KINDS, *CHECKPOINT_KINDS) if peer.role == "worker" else OUTPUT
        if peer.role != "worker" and job.state in FINAL:  # until then, its worker replaces them
            allowed += CHECKPOINT_KINDS
        self._check_kind(kind, ("bundle", *allowed), peer, "read", job)

    @staticmethod
    def _check_kind(kind: str, allowed: tuple[str, ...], peer: AuthenticatedPeer, what: str, job: StoredJob) -> None:
        uses_parts = peer.role == "worker" or (kind in CHECKPOINT_PARTS and CHECKPOINT_KINDS[0] in allowed)
        if uses_parts and kind in RANK_KINDS and RANK_KINDS[kind] < facts_of(job).manifest.options.nodes:
            return
        if kind not in allowed:
            raise RefusedError(
                Reason.ROLE,
                f"a caller with role {peer.role} may not {what} this artifact",
                expected=" or ".join(allowed),
                actual=kind,
            )


def require_owned(peer: AuthenticatedPeer, job: StoredJob) -> StoredJob:
    if job.owner != peer.name:
        raise not_found(job.job_id)
    # A delegate could cancel or follow jobs beyond its limits. Each call that names a job comes through here.
    if peer.delegation is not None and not _is_own_job(peer, job):
        require_within_limits(peer, facts_of(job).manifest)
    return job


def _may_be_resumed(manifest: Manifest) -> bool:
    """Approvers who read a manifest must see that the job has an input which the manifest does not list."""
    return manifest.options.private or RESUMED_FROM in manifest.options.env


def _is_packed(manifest: Manifest) -> bool:
    """Whether the team has packed this job, so that a delegate may be the one who submits it."""
    return manifest.delegate is None and bool(manifest.options.sealed_key)


def require_within_limits(peer: AuthenticatedPeer, manifest: Manifest) -> None:
    if peer.delegation is not None:
        peer.delegation.require_key(manifest.key_id)
        peer.delegation.require_classification(manifest.classification)


def _is_own_job(peer: AuthenticatedPeer, job: StoredJob) -> bool:
    return getattr(facts_of(job).manifest.delegate, "name", "") == peer.actor


def require_own_job(peer: AuthenticatedPeer, job: StoredJob) -> None:
    """If the caller is a delegate, the job is one of its own delegation."""
    if peer.delegation is not None and not _is_own_job(peer, job):
        raise only_the_teams_key(peer.name)


def require_no_posing(
    delegation: Delegation, peer: AuthenticatedPeer, claimed: Manifest | KeyRequest, now: int
) -> None:
    """A delegate sends only what it or its team has signed. Admission verifies the signature afterwards."""
    # With an identity of its own, it could put jobs and leaves under its team's name.
    if claimed.owner_identity != peer.team:
        raise only_the_teams_key(peer.name)
    if claimed.delegate is None:
        return
    # The team's list would show the job as that of a workload, whose token only custodians check.
    if claimed.delegate.name != delegation.name:
        raise only_the_teams_key(peer.name)
    delegation.require_delegate(claimed.delegate, now)


def require_may_name_outputs(delegation: Delegation, claimed: Manifest | KeyRequest) -> None:
    """Only its submitter can make data sets of a job's outputs, so a job must not run in vain."""
    if isinstance(claimed, Manifest) and claimed.options.outputs is not None:
        delegation.require_action(STORE)
        for name in claimed.options.outputs.paths:
            delegation.require_name(name)
