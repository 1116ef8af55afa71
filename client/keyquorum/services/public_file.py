"""The public file of a service: all that a user without membership needs to verify it (docs/spec/channel.md)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.channel import Proven
from keyquorum.jobs.outcomes.outcome import outcome_from_bytes
from keyquorum.jobs.outcomes.verify import verify_worker
from keyquorum_core.ceremony.key_policy import MAX_LEASE
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import Bool, JsonRecord, binary, integer, text
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest, job_id, open_manifest, peek_manifest, subject
from keyquorum_core.operators.roster import MAX_ROSTER, Roster
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.times import moment

_NEW_FILE = "Ask the service's owner for a new file from `keyquorum service export`."


@dataclass(frozen=True, slots=True)
class PublicFile(JsonRecord):
    """Its reader trusts it as a whole, like a public key."""

    NAME: ClassVar[str] = "service's public file"
    MAX_BYTES: ClassVar[int] = 16 << 20

    type: Annotated[str, text(r"keyquorum\.service\.v1")]
    address: Annotated[str, text(r"[A-Za-z0-9._:\[\]-]{1,255}:[0-9]{1,5}")]
    coordinator_name: Annotated[str, text(PRINCIPAL)]
    roster: Annotated[bytes, binary(MAX_ROSTER)]
    """The payload."""
    manifest: Annotated[bytes, binary(8 << 20)]
    """The envelope of the version that was exported."""
    updates: Bool
    """Whether every version counts that the same identity signs under the same name."""
    lease_seconds: Annotated[int, integer(1, MAX_LEASE)]
    """From the certificate of the service's epoch."""

    @property
    def target(self) -> str:
        """What the coordinator is asked for."""
        manifest, binding = self._open(self.manifest)
        return f"{manifest.owner}/{manifest.service.name}" if self.updates else binding.job_id

    def verify(self, proof: bytes, now: int) -> Proven:
        """Raises :class:`MalformedError` and :class:`RefusedError` unless an attested machine runs this service."""
        roster = Roster.parse(self.roster)
        # The keys of custodians that have left since could make any proof.
        if now >= roster.expires_at:
            message = f"the roster in this file expired on {moment(roster.expires_at)}"
            raise RefusedError(Reason.EXPIRED, message, next_step=_NEW_FILE)
        outcome = outcome_from_bytes(proof)
        manifest, binding = self._open(outcome.manifest)
        self._require_same_service(manifest, binding)
        made_for = MadeFor(roster.quorum_of(), roster, is_certified=False)
        try:
            worker = verify_worker(outcome, manifest, binding, roster=roster, made_for=made_for, now=now)
        except RefusedError as error:
            error.next_step = f"The cluster's custodians may have changed. {_NEW_FILE}"
            raise
        return Proven(manifest, worker, min(self.lease_seconds, manifest.service.lease_seconds))

    def _open(self, envelope: bytes) -> tuple[Manifest, JobBinding]:
        manifest, payload = open_manifest(envelope, peek_manifest(self.manifest).owner_identity)
        return manifest, JobBinding(job_id(payload), subject(payload), manifest.key_id, manifest.epoch)

    def _require_same_service(self, manifest: Manifest, binding: JobBinding) -> None:
        exported, pinned = self._open(self.manifest)
        if not self.updates:
            is_same = binding.subject == pinned.subject
        else:
            has_name = (manifest.owner, manifest.service.name) == (exported.owner, exported.service.name)
            is_same = has_name and manifest.issued_at >= exported.issued_at
        # The coordinator could lead the caller to another program of the same owner, or to an earlier version.
        if not is_same:
            message = "the machine runs another service or version than this file names"
            raise RefusedError(Reason.WRONG_JOB, message, expected=pinned.job_id, actual=binding.job_id)
