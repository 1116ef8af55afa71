"""The steps of submitting a job: sign its manifest, and send its folder with the key from the custodians.

The owner signs the manifest before the coordinator learns of the job. The job's id and its key depend on this manifest.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.key_release import CLOCK_SKEW
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum.cluster.session import Session
from keyquorum.data.sealed.key_release import sealing_key_of
from keyquorum.data.sealed.sealing import describe
from keyquorum.jobs.checkpoints import JobCheckpoint
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.bundling import EncryptedFolder
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.jobs.job import Job, job_from_wire
from keyquorum.jobs.privacy import show_file_names
from keyquorum.jobs.separate_inputs import Apart
from keyquorum.jobs.software import SoftwarePlan
from keyquorum.jobs.transfer import upload, waiting
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.encoding.names import refuse_patterns
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.attachments import PRIVATE
from keyquorum_core.job.candidates import CandidateKey
from keyquorum_core.job.manifest import (
    MAX_LIFETIME,
    KeyCommitment,
    Manifest,
    Resources,
    Subject,
    job_id,
    payload,
    sealed_for,
    sign_manifest,
    subject,
)
from keyquorum_core.job.private import conceal
from keyquorum_core.job.provenance import Provenance, ProvenanceStatement
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.times import between, moment
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.unverified import UnverifiedValue

DEFAULT_WINDOW = 24 * 3600
_MOST_ENCLOSED = 1 << 20


@dataclass(frozen=True, slots=True)
class PreparedJob:
    """A signed manifest, and the binding of the job's key to it."""

    manifest: Manifest
    envelope: bytes
    binding: JobBinding
    private: bytes = field(default=b"", repr=False)
    """The SECRET part of a private manifest."""
    whole: Manifest | None = None
    """The manifest with that part."""
    checkpoint: JobCheckpoint | None = None
    """The checkpoint of an earlier job, from which this one starts."""

    def bundle(self, folder: JobFolder, subjects: Sequence[Subject]) -> tuple[JobFolder, tuple[Subject, ...]]:
        """The files of the job's bundle and their digests, with the private part."""
        if not self.private:
            return folder, tuple(subjects)
        files = (FolderFile.of(PRIVATE, self.private), *folder.files)
        return replace(folder, files=files), (*subjects, *self.manifest.subjects)


@dataclass(frozen=True, slots=True)
class KeyToSeal:
    """A new SECRET ``root`` for a packed job, a delegate's job or a service, and how to seal it."""

    to: SealingKey
    name: str
    root: bytes = field(default_factory=lambda: secrets.token_bytes(32), repr=False)

    def seal_into(self, manifest: Manifest, owner: LoadedKeys) -> Manifest:
        """The manifest with its ``sealed_key``. Custodians refuse the key after any further change of the manifest."""
        about = describe(self.to, owner, self.name, manifest.classification, manifest.export_control, manifest.regions)
        about = replace(about, layout="job", body_sha256=sealed_for(manifest))
        header = make_header(about, self.root, self.to, owner.identity)
        return replace(manifest, options=replace(manifest.options, sealed_key=header.encoded))


def prepare(
    owner: LoadedKeys,
    settings: JobSettings,
    subjects: tuple[Subject, ...],
    *,
    key_id: str,
    epoch: int,
    now: int,
    not_before: int | None,
    not_after: int | None,
    provenance: Sequence[Path] = (),
    suite: str = "",
    new_key: KeyToSeal | None = None,
) -> PreparedJob:
    """Make and sign the job's manifest. ``suite`` is that of the epoch; workers use the same.

    ``not_after`` defaults to a day from the start, or to twice the job's ``wall_seconds`` if that is longer.
    ``provenance`` names files with provenance statements (:func:`read_statements`). Raises :class:`MalformedError` for
    values that a manifest cannot have, and the errors of :func:`read_statements`.
    """
    start = now - CLOCK_SKEW if not_before is None else not_before
    end = not_after
    if end is not None and not_before is None:
        start = min(now, max(start, end - MAX_LIFETIME))  # so that "30d" fits
    if end is None:
        # Policies measure the window from its start: a job of 7 days must fit into a limit of 14.
        twice = max(start, now - CLOCK_SKEW) + 2 * settings.resources.wall_seconds
        end = min(max(max(start, now) + DEFAULT_WINDOW, twice), min(start, now) + MAX_LIFETIME)
    _check_window(start, end, now)
    refuse_patterns(settings.options.worker_images, "worker_images")
    manifest = Manifest(
        subjects=subjects,
        key_id=key_id,
        epoch=epoch,
        classification=settings.classification,
        export_control=settings.export_control,
        regions=settings.regions,
        evidence_types=settings.evidence_types,
        resources=settings.resources,
        owner=owner.name,
        owner_identity=owner.owner_identity,
        owner_hpke=owner.recipient_for(suite or owner.recipient.suite).public,
        entrypoint=settings.entrypoint,
        not_before=start,
        not_after=end,
        issued_at=now,
        nonce=secrets.token_hex(16),
        purposes=settings.purposes,
        options=replace(settings.options, delegate=owner.delegate),
        provenance=read_statements(provenance, owner, subjects, settings.prepared_data),
    )
    whole, private = manifest, b""
    if settings.private:
        manifest, private = conceal(whole, settings.salt, show_software=settings.for_older_nodes)
        if settings.policy_file_names is not None:
            manifest = show_file_names(manifest, whole, settings.policy_file_names)
    if new_key is not None:
        manifest = new_key.seal_into(manifest, owner)
        whole = replace(whole, options=replace(whole.options, sealed_key=manifest.options.sealed_key))
    data = payload(manifest)
    return PreparedJob(
        manifest,
        sign_manifest(manifest, owner.identity),
        JobBinding(job_id(data), subject(data), key_id, epoch),
        private,
        whole,
    )


async def key_for_team(session: Session, record: KeyRecord) -> KeyToSeal:
    """A new key for a delegate's job."""
    to, owner = await sealing_key_of(session, record), await session.unlocked("owner")
    return KeyToSeal(to, owner.identity.public.fingerprint)


def _check_window(start: int, end: int, now: int) -> None:
    latest = min(start, now) + MAX_LIFETIME
    if now < latest <= start:
        raise wrong("not_before", f"a time before {moment(latest)}", moment(start))
    if not max(start, now) < end <= latest:
        raise MalformedError(
            Reason.MALFORMED,
            "not_after is " + ("too late" if end > max(start, now) else "too early"),
            expected=f"a time {between(max(start, now), latest)}",
            actual=moment(end),
            next_step=f"A job's time window lasts at most {MAX_LIFETIME // 86400} days. A number is a unix time; write "
            'a duration as "12h" or as a timedelta.',
        )


def resources_of(given: object, base: Resources) -> Resources | None:
    """The argument ``resources``. A mapping changes only the members of ``base`` that it names."""
    if given is None or isinstance(given, Resources):
        return given
    members = [each.name for each in fields(Resources)]
    if not isinstance(given, Mapping) or not set(given) <= set(members):
        raise wrong("resources", f"Resources, or a dictionary with some of {', '.join(members)}", given)
    return replace(base, **given)


async def send(
    connection: ClientConnection,
    owner: LoadedKeys,
    prepared: PreparedJob,
    apart: Apart,
    software: SoftwarePlan,
    key: DerivedKey,
    progress: ProgressCallback,
    confirmed: bool,
    candidates: tuple[CandidateKey, ...] = (),
    small_bytes: int = 0,
    committing: Callable[[], None] = lambda: None,
) -> Job:
    """Encrypt and upload the folder, then sign the opening, which lets the job run.

    A bundle of at most ``small_bytes`` goes with the opening. ``committing`` is called before that is sent."""
    job, until = prepared.binding.job_id, prepared.manifest.not_after
    whole = prepared.whole or prepared.manifest
    folder, subjects = prepared.bundle(*software.bundle(*await apart.send(connection, job, whole, progress)))
    if prepared.checkpoint is not None:
        await prepared.checkpoint.upload_for(connection, job, key, progress, until)
        small_bytes = 0  # a job whose bundle comes with its commit can go to a worker without its checkpoints

    async def commit(bundle: EncryptedFolder, enclosed: bytes = b"") -> UnverifiedValue[pb.Job]:
        opening = KeyCommitment(
            job_id=job,
            key_check=key.key_check.hex(),
            bundle_sha256=bundle.sha256.hex(),
            bundle_size=bundle.size,
            confirmed=confirmed,
            candidates=candidates,
        )
        request = pb.CommitRequest(job_id=job, opening=opening.sign(owner.identity), bundle=enclosed)
        waits = waiting(Stage.UPLOAD, bundle.size, progress)
        committing()
        return await connection.unary(connection.jobs.Commit, request, waits=waits)

    with contextlib.closing(EncryptedFolder(folder, subjects, job, key.purpose_key("bundle"), progress)) as bundle:
        if bundle.size <= min(small_bytes, _MOST_ENCLOSED):
            committed = await commit(bundle, await asyncio.to_thread(_whole, bundle))
            progress(Progress(Stage.UPLOAD, bundle.size, bundle.size))
        else:
            await upload(connection, job, "bundle", bundle, progress, until=until, is_new=True)
            committed = await commit(bundle)
    await apart.remember(job)
    return replace(job_from_wire(committed, owner.owner_identity, job, reader=owner.identity), manifest=whole)


def _whole(bundle: EncryptedFolder) -> bytes:
    data = b""
    while piece := bundle.piece(len(data)):
        data += piece
    return data


def read_statements(
    paths: Sequence[Path], owner: LoadedKeys, subjects: Sequence[Subject], of_data: Sequence[Provenance] = ()
) -> tuple[Provenance, ...]:
    """The manifest's entries for the statements in ``paths``: one for each file of the bundle that has a statement.
    The result also has the entries ``of_data`` sets, whose statements need not be in ``paths``.

    Raises :class:`RefusedError`: ``SIGNATURE…`` for a statement that ``owner`` did not sign, ``PROVENANCE`` for a
    statement about a file that is not in the bundle, or for two statements about the same file.
    """
    out = {entry.subject: entry for entry in of_data}
    for path in paths:
        statement = ProvenanceStatement.verify(read_bytes(path, "provenance statement"), owner.identity.public)
        made = [subject.name for subject in subjects if subject.sha256 == statement.output_sha256]
        if not made and not any(statement.entry(entry.subject) == entry for entry in of_data):
            raise RefusedError(
                Reason.PROVENANCE,
                f"{path.name} is about a file that is not in the job's folder, and no data set carries it",
                expected=f"a file with SHA-256 {statement.output_sha256}",
                actual=f"none of the {len(subjects)} files has it",
                next_step="Copy the prepared file into the folder without changing it, or leave the statement out.",
            )
        for name in made:
            if name in out:
                raise RefusedError(Reason.PROVENANCE, "two statements are about the same file", actual=name)
            out[name] = statement.entry(name)
    return tuple(out.values())
