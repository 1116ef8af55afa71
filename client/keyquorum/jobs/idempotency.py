"""Idempotency keys: a repeated submit gets the job of the first one (docs/spec/manifest.md, "Idempotency keys").

Invariant: of an owner's jobs with one tag, the coordinator commits at most one. It sees neither key nor content. It can
hide a job, so that the work is repeated. It cannot pass off another job, because the MAC covers the job's id.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.progress import ProgressCallback
from keyquorum.cluster.session import Session
from keyquorum.data.sealed.key_release import open_header
from keyquorum.jobs.folders.digests import digests_of
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.jobs.job import Job, job_from_wire
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.record_fields import write_given, write_members
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.attachments import SECRETS, SOFTWARE
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import hint, parts, to_verify

MAX_KEY: Final = 1024
"""Characters."""


class CallKey(str):
    """The idempotency key of a function's call. ``call`` stands for the job's files, which differ each time."""

    __slots__ = ("call",)
    call: bytes


def check_key(key: object) -> str:
    """Raises :class:`MalformedError`. An empty key is most likely a variable that was not set."""
    if not isinstance(key, str) or not 0 < len(key) <= MAX_KEY:
        raise wrong("idempotency_key", f"a text of 1 to {MAX_KEY} characters", key)
    return key


def files_digest(folder: JobFolder, key: str, progress: ProgressCallback) -> bytes:
    """Covers the folder and its software. A secret's value is left out, because a retry may have a newer token.

    This blocks."""
    files = [file for file in folder.files if file.name != SECRETS]
    call = b""
    if isinstance(key, CallKey):
        files, call = [file for file in files if file.name.startswith(SOFTWARE)], key.call
    digests = digests_of(files, progress, blake3={file.name for file in files})
    listed = sorted((file.name, file.executable, digests[file.name]) for file in files)
    return H("keyquorum/v1/idempotency-files", _encoded(listed), call)


def content_of(files: bytes, settings: JobSettings, key_id: str, data: Mapping[str, str], resume: str = "") -> bytes:
    """Covers what the caller asks for. It leaves out the times, the epoch, and what grants and policies add.

    ``data`` has the digest of the data set at each path, because a name can later mean other data. ``resume``
    is the job whose checkpoint the caller has asked for."""
    options = replace(settings.options, folder_of="", apart={}, blocks="", sources=(), executables="", pins={})
    asked: Mapping[str, object] = {
        "key": key_id,
        "entrypoint": settings.entrypoint,
        "classification": settings.classification,
        "export_control": settings.export_control,
        "regions": sorted(settings.regions),
        "evidence": sorted(settings.evidence_types),
        "purposes": sorted(settings.purposes),
        "resources": write_members(settings.resources),
        "data": dict(data),
        "allow_review": settings.allow_review,
        "private": settings.private,
        "options": write_given(options),
        **({"outputs": dict(settings.outputs)} if settings.outputs else {}),
        **({"resume": resume} if resume else {}),
    }
    return H("keyquorum/v1/idempotency-content", files, _encoded(asked))


def _encoded(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


@dataclass(frozen=True, slots=True)
class Idempotency:
    """One key with its content. ``secret`` comes from the caller's key file.

    A workload has no key that outlasts its process. Its ``secret`` is no secret, so the MAC also needs the job's key.
    """

    secret: bytes = field(repr=False)
    content: bytes = field(repr=False)
    is_workload: bool = False
    data: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The data sets that ``content`` covers."""

    @staticmethod
    def of_key_file(identity: Identity, owner: str, key: str, content: bytes) -> Idempotency:
        state = hashlib.sha512(H("keyquorum/v1/idempotency-key", _encoded([owner, key]))).digest()
        return Idempotency(identity.resume_key(state), content)

    @staticmethod
    def of_workload(workload: str, owner: str, key: str, content: bytes) -> Idempotency:
        return Idempotency(H("keyquorum/v1/idempotency-key", _encoded([owner, key, workload])), content, True)

    @staticmethod
    async def of(session: Session, key: str, content: bytes) -> Idempotency:
        principal, owner = session.profile.principal("owner"), await session.unlocked("owner")
        if principal.workload is not None:
            return Idempotency.of_workload(principal.actor, owner.name, key, content)
        return await asyncio.to_thread(Idempotency.of_key_file, owner.identity, owner.name, key, content)

    @property
    def tag(self) -> bytes:
        """What the coordinator knows the key by."""
        return hmac.digest(self.secret, b"tag", "sha256")

    def require_data(self, data: Mapping[str, str]) -> None:
        """Raises :class:`StateError` (``STATE``) unless the job reads the data sets that its key covers."""
        if data != self.data:
            raise StateError(
                Reason.STATE, "a data set was replaced while the job was submitted", next_step="Submit the job again."
            )

    def after(self, job_id: str) -> Idempotency:
        """The key of the job that repeats this failed one. All callers that retry at once derive the same key."""
        return replace(self, secret=H("keyquorum/v1/idempotency-rerun", self.secret, job_id.encode()))

    def mac(self, job_id: str, root: bytes) -> bytes:
        """``root`` is the SECRET root of the job's key. Only a workload needs it."""
        message = H("keyquorum/v1/idempotency-mac", job_id.encode(), self.content)
        return hmac.digest(self.secret + (root if self.is_workload else b""), message, "sha256")

    async def committed_job(self, session: Session, progress: ProgressCallback) -> Job | None:
        """The job that has this key, unless its upload is incomplete.

        Raises :class:`RefusedError` (``EXISTS``) if a job has the key with other content, also during its upload."""
        owner, connection = await session.unlocked("owner"), session.connection("owner")
        answer = await connection.unary(connection.jobs.List, pb.ListJobsRequest(limit=1, idempotency_tag=self.tag))
        found = parts(answer, lambda page: page.jobs)
        if not found:
            return None
        job = job_from_wire(found[0], owner.owner_identity, reader=owner.identity)
        await session.require_known_signer(job.manifest)
        root = b""
        if self.is_workload:
            header = DataSetHeader.open(job.manifest.options.sealed_key)
            root = await open_header(session, header, progress, of_job=True)
        if not hmac.compare_digest(to_verify(found[0]).idempotency_mac, self.mac(job.id, root)):
            raise RefusedError(
                Reason.EXISTS,
                f"job {job.id} has this idempotency key, with other files, data or settings",
                next_step="Use a new key for a new job. To use this one again, cancel that job and delete it.",
                details={"job": job.id},
            )
        return job if hint(found[0]).opening else None
