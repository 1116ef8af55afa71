"""A job and its history, as the coordinator reports them. The job is compared with the manifest that its owner signed.

States cannot be verified. They tell the client when to fetch a result, never whether the result is right.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace

from keyquorum.cluster.progress import RETURNED
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.job.job_name import open_name
from keyquorum_core.job.manifest import Manifest, job_id
from keyquorum_core.release.key_request import open_owned
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.rpc.unverified import UnverifiedValue, shown, to_verify

ARRAY_INDEX = "KEYQUORUM_ARRAY_INDEX"
ARRAY_SIZE = "KEYQUORUM_ARRAY_SIZE"
FINAL_STATES = frozenset({"completed", "failed", "cancelled", "expired"})
STATES = FINAL_STATES | {"submitted", "opened", "ready", "claimed", "attesting", "running", "uploading"}


@dataclass(frozen=True, slots=True)
class Job:
    """A job and its current state.

    ``manifest`` is verified, and was signed by the owner or a delegate. The state, the times, the worker and the error
    are reported by the coordinator and are unverified. Times are unix seconds. ``worker`` is empty until a worker
    claims the job. ``waits_for`` explains why a job is not running yet. ``name`` is the name that this key file gave
    the job, or empty. The coordinator could omit the name, but cannot forge it.
    """

    id: str
    state: str
    owner: str
    key_id: str
    epoch: int
    created_at: int
    updated_at: int
    worker: str
    manifest: Manifest
    error: KeyquorumError | None = None
    waits_for: str = ""
    priority: int = 0
    name: str = ""
    concealed: Manifest | None = None
    """A private manifest as it was signed and as others see it. If this machine submitted the job or decrypted its
    result, ``manifest`` is the full manifest. Otherwise its entrypoint is ``(private)``."""
    cancellation_confirmed: bool | None = field(default=None, compare=False)
    """Whether every custodian has confirmed that it refuses the job. It is None unless ``cancel`` returned the job."""
    detail: str = field(default="", compare=False)
    """What the worker last reported, while the state is ``attesting``."""

    def __repr__(self) -> str:
        return f"Job({self.id}, {self.state}, key {self.key_id})"

    def __reduce__(self) -> tuple[object, ...]:
        """Orchestrators store pickles. So the name and the private part of the manifest stay in this process."""
        public = replace(self, manifest=self.signed, name="")
        return Job, tuple(getattr(public, member.name) for member in fields(public))

    def __copy__(self) -> Job:
        return self

    def __deepcopy__(self, memo: object) -> Job:
        return self

    @property
    def final(self) -> bool:
        """Whether the job has finished, so that its state no longer changes."""
        return self.state in FINAL_STATES

    @property
    def phase(self) -> str:
        """The same as ``state``, except that the last steps of ``attesting`` are called ``downloading`` and
        ``installing``."""
        return _phase(self.state, self.detail)

    @property
    def signed(self) -> Manifest:
        """The manifest from which the job's id is derived."""
        return self.concealed or self.manifest

    @property
    def array_index(self) -> int | None:
        """The job's index, if it is part of an array."""
        index = self.manifest.options.env.get(ARRAY_INDEX, "")
        return int(index) if index.isdecimal() else None

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            "job_id": self.id,
            "name": self.name,
            "state": self.state,
            "phase": self.phase,
            "owner": self.owner,
            "delegate": "" if self.manifest.delegate is None else self.manifest.delegate.name,
            "key_id": self.key_id,
            "epoch": self.epoch,
            "created_at": self.created_at,
            "updated_at": self.updated_at,
            "worker": self.worker,
            "classification": self.manifest.classification,
            "regions": list(self.manifest.regions),
            "nodes": self.manifest.options.nodes,
            "waits_for": self.waits_for,
            "priority": self.priority,
            "array_index": self.array_index,
            "private": self.concealed is not None,
            "error": None if self.error is None else self.error.as_dict(),
            **({} if self.cancellation_confirmed is None else {"confirmed": self.cancellation_confirmed}),
        }


@dataclass(frozen=True, slots=True)
class JobEvent:
    """One entry of a job's history, as the coordinator reports it. ``time`` is in unix seconds."""

    sequence: int
    time: int
    state: str
    detail: str
    error: KeyquorumError | None = None

    @property
    def final(self) -> bool:
        """Whether this is the job's last event."""
        return self.state in FINAL_STATES

    @property
    def phase(self) -> str:
        """The same as :attr:`Job.phase`, at the time of this event."""
        return _phase(self.state, self.detail)

    def as_dict(self) -> dict[str, object]:
        """The event as JSON values."""
        return {
            "sequence": self.sequence,
            "time": self.time,
            "state": self.state,
            "detail": self.detail,
            "error": None if self.error is None else self.error.as_dict(),
        }


def _phase(state: str, detail: str) -> str:
    if state != "attesting" or not detail.startswith("downloading"):
        return state
    return "installing" if detail.startswith("downloading: installing") else "downloading"


def in_words(event: JobEvent) -> str:
    """The event for a person who waits. A worker's steps after the attestation are details of that state."""
    state, detail = event.state, event.detail
    if state == "ready" and event.error is not None:
        return f"{RETURNED} {detail}: {event.error.message}"
    if event.phase != state:
        return detail.replace("downloading: installing", "installing", 1)
    if state in ("attesting", "running", "uploading") and detail:
        return f"{state}: {detail}"
    return f"{state} {detail}".strip()


def own_manifest(envelope: bytes, owner: PublicIdentity, expected_id: str | None) -> tuple[Manifest, bytes]:
    """Verify a manifest of ``owner``, and return it with its exact payload. If it names a delegate, that one has
    signed it, and the caller must check the delegation.

    Raises :class:`RefusedError`: ``SIGNATURE…`` if this owner did not sign it, ``WRONG_JOB`` if ``expected_id`` is
    given and the manifest belongs to another job.
    """
    asked = open_owned(envelope, owner)
    manifest, payload = asked.document, asked.payload
    if not isinstance(manifest, Manifest):
        raise MalformedError(Reason.MALFORMED, "the coordinator sent a key request as a job's manifest")
    if expected_id is not None and job_id(payload) != expected_id:
        raise RefusedError(
            Reason.WRONG_JOB,
            "the coordinator sent another job's manifest",
            expected=expected_id,
            actual=job_id(payload),
        )
    return manifest, payload


def job_from_wire(
    claimed: UnverifiedValue[pb.Job],
    owner: PublicIdentity,
    expected_id: str | None = None,
    *,
    reader: Identity | None = None,
) -> Job:
    """Verify a job from the coordinator. Raises the errors of :func:`own_manifest`, and :class:`RefusedError`
    (``WRONG_JOB``) if the job's id, owner or key differ from the manifest. ``reader`` decrypts the name."""
    message = to_verify(claimed)
    manifest, payload = own_manifest(message.manifest, owner, expected_id)
    identifier = job_id(payload)
    said = (message.job_id, message.owner, message.key_id, message.epoch)
    signed = (identifier, manifest.owner, manifest.key_id, manifest.epoch)
    if said != signed:
        raise RefusedError(
            Reason.WRONG_JOB,
            "the coordinator's data about the job differs from the job's manifest",
            expected=signed,
            actual=str(said)[:300],
        )
    if message.state not in STATES:
        raise MalformedError(
            Reason.STATE,
            "the coordinator reports an unknown state",
            expected=", ".join(sorted(STATES)),
            actual=message.state[:40],
        )
    return Job(
        id=identifier,
        state=message.state,
        owner=manifest.owner,
        key_id=manifest.key_id,
        epoch=manifest.epoch,
        created_at=message.created_at,
        updated_at=message.updated_at,
        worker=message.worker[:128],
        manifest=manifest,
        error=from_status(message.error) if message.HasField("error") else None,
        waits_for=message.waits_for[:2048],
        detail=message.detail[:2048],
        priority=message.priority,
        name=name_of(message.sealed_name, reader, identifier),
        concealed=manifest if manifest.options.private else None,
    )


def name_of(sealed: bytes, reader: Identity | None, job: str) -> str:
    """The name that ``reader`` gave the job. It is empty for any other bytes, such as a name that a colleague gave."""
    if not sealed or reader is None:
        return ""
    try:
        return open_name(sealed, reader, job)
    except KeyquorumError:
        return ""


def event_from_wire(claimed: UnverifiedValue[pb.JobEvent], after: int) -> JobEvent:
    """Read the event after sequence number ``after``. Raises :class:`RefusedError` (``STATE``) if its number is not
    higher."""
    message = shown(claimed)
    if message.sequence <= after:
        raise RefusedError(
            Reason.STATE,
            "the coordinator's history of the job goes backwards",
            expected=f"an event after {after}",
            actual=message.sequence,
        )
    if message.state not in STATES:
        raise MalformedError(
            Reason.STATE,
            "the coordinator reports an unknown state",
            expected=", ".join(sorted(STATES)),
            actual=message.state[:40],
        )
    error = from_status(message.error) if message.HasField("error") else None
    return JobEvent(message.sequence, message.time, message.state, message.detail[:1024], error)
