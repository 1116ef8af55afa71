"""Jobs that are packed without a network, and their results (docs/spec/packed-job.md).

:func:`pack` and :func:`unpack` need the owner's key file but no network. :func:`submit_packed` and :func:`fetch_packed`
need a connection but no key file.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, Final

from google.protobuf.message import DecodeError

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.files.streams import open_file, writing
from keyquorum.cluster.keys import MadeFor
from keyquorum.cluster.profile import Profile
from keyquorum.cluster.progress import ProgressCallback
from keyquorum.jobs.folders.bundling import EncryptedFolder
from keyquorum.jobs.folders.code import exactly
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.job import Job, job_from_wire
from keyquorum.jobs.outcomes.held import fetch_held
from keyquorum.jobs.outcomes.outcome import no_statement, outcome_from_wire
from keyquorum.jobs.outcomes.results import Result, fetch_result
from keyquorum.jobs.outcomes.verify import VerifiedOutcome, open_job, verify_outcome
from keyquorum.jobs.packed.committee import fetch_committee, open_committee
from keyquorum.jobs.packed.sections import Section, framed, read_sections
from keyquorum.jobs.privacy import with_form
from keyquorum.jobs.submit import KeyToSeal, prepare
from keyquorum.jobs.transfer import download, upload
from keyquorum.sharing.grants.named_data import with_digests
from keyquorum_core.crypto.hpke import seal, suite_of
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.review import is_held
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import KeyCommitment, Manifest, ResultStatement
from keyquorum_core.job.private import reveal
from keyquorum_core.operators.roster import Roster
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.key_request import peek_request
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.disk.atomic import write_new
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified, hint, to_verify
from keyquorum_runtime.tls.connections import MAX_MESSAGE

JOB_MAGIC: Final = b"keyquorum-job-v1\n"
_RESULT_MAGIC: Final = b"keyquorum-result-v1\n"
_ARTIFACTS: Final = ("log", "result")
_FETCH_AGAIN: Final = (
    "If custodians have changed, run `job fetch` and `key export` again, with a profile that has the present roster."
)
_LOG = logging.getLogger("keyquorum")


@dataclass(frozen=True, slots=True)
class PackedJob:
    """A ``.kqj`` file whose signatures and bundle are verified."""

    manifest: Manifest
    """Files of releases 0.4 and 0.5 can have its private part. Only the signed part goes to the coordinator."""
    binding: JobBinding
    manifest_envelope: bytes
    opening_envelope: bytes
    own_key: bytes
    """The job's key, encrypted for the owner's key file. Only files of release 0.2 have it."""
    bundle: Section

    @staticmethod
    def open(file: BinaryIO, owner: PublicIdentity | None) -> PackedJob:
        """Read and verify a packed job that ``owner`` signed. None accepts the owner that the manifest names;
        custodians then check it.

        Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``WRONG_JOB``, ``DIGEST``,
        ``DELEGATION``.
        """
        bundle, *documents = read_sections(file, JOB_MAGIC, 4, "job pack")
        envelope, opened, last = (each.read() for each in documents)
        claimed = peek_request(envelope)
        # Anyone can call itself the owner's delegate, and only custodians could tell that it is none.
        if claimed.document.delegate is not None:
            raise RefusedError(
                Reason.DELEGATION,
                f"{claimed.document.owner} has not signed this packed job: its signer calls itself a delegate",
                actual=claimed.document.signer.fingerprint[:16],
                next_step="Ask the owner to pack the job with its own key.",
            )
        signer = owner or claimed.document.owner_identity
        manifest, binding, opening = open_job(envelope, opened, signer, claimed.binding().job_id)
        bundle.sha256 = bytes.fromhex(opening.bundle_sha256)
        _require_digest(bundle, bundle.sha256, "bundle")
        if manifest.options.private and last:
            return PackedJob(reveal(manifest, last), binding, envelope, opened, b"", bundle)
        return PackedJob(manifest, binding, envelope, opened, last, bundle)


def _require_digest(section: Section, expected: bytes, kind: str) -> None:
    digest = hashlib.sha256()
    for piece in section.pieces():
        digest.update(piece)
    if digest.digest() != expected:
        raise RefusedError(
            Reason.DIGEST, f"the {kind} in the file is not the signed one", next_step="Copy the file again."
        )


def _own_info(job: JobBinding) -> bytes:
    return H("keyquorum/v1/packed-key", job.subject)


def _own_key_file(job: str) -> Path:
    """Where the owner's copy of a job's key stays. It is not next to the packed file, which a courier takes away."""
    state = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
    return state / "keyquorum" / "packed" / f"{job}.key"


def _keep_own_key(path: Path, sealed: bytes) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        step = "Name another file with --job-key."
        raise UnavailableError(
            Reason.STORAGE, f"{path} can't be written", actual=error.strerror, next_step=step
        ) from None
    write_new(path, sealed, mode=0o600)


def _read_own_key(path: Path) -> bytes:
    if not path.exists():
        raise UnavailableError(
            Reason.NOT_FOUND,
            "this machine has no copy of the job's key",
            expected=f"the file {path}",
            next_step="Unpack where you packed, or name the file with --job-key. With a network, use `job result`.",
        )
    return read_bytes(path, "the job's key")


def pack(
    folder: JobFolder,
    out: Path,
    to: SealingKey,
    owner: LoadedKeys,
    not_after: int | None,
    progress: ProgressCallback,
    own_key: Path | None = None,
) -> str:
    """Sign and encrypt a job into ``out``. Returns the job's id. This blocks the calling thread.

    The owner's copy of the job's key goes to the new file ``own_key``; by default it is in the user's state folder.
    """
    if folder.settings.outputs:
        raise RefusedError(
            Reason.UNSUPPORTED, "a packed job cannot make data sets", next_step="Remove `[outputs]` from job.toml."
        )
    settings, new_key = with_digests(folder.settings, {}), KeyToSeal(to, "job")
    subjects = folder.subjects(progress=progress)
    if settings.options.data:  # without a network, it is not known whether a grant needs these options
        settings = exactly(folder, settings)
    # A grant may also name the code. With `private = true`, the owner prefers a random salt to such grants.
    has_code_grant = bool(settings.options.data) and settings.private is None
    settings = with_form(settings, to.newest_roster, has_code_grant=has_code_grant)
    prepared = prepare(
        owner,
        settings,
        subjects,
        key_id=to.key_id,
        epoch=to.epoch,
        now=int(time.time()),
        not_before=None,
        not_after=not_after,
        suite=suite_of(to.publics[0]),
        new_key=new_key,
    )
    job, key = prepared.binding, prepared.binding.key_from(new_key.root)
    bundle = EncryptedFolder(*prepared.bundle(folder, subjects), job.job_id, key.purpose_key("bundle"), progress)
    with closing(bundle), writing(out) as file:
        file.write(memoryview(JOB_MAGIC + u64be(bundle.size)))
        done = bundle.resume(0)
        while done < bundle.size:
            piece = bundle.piece(done)
            file.write(memoryview(piece))
            done += len(piece)
        opening = KeyCommitment(job.job_id, key.key_check.hex(), bundle.sha256.hex(), bundle.size, confirmed=True)
        own_copy = seal(owner.recipient.public, new_key.root, _own_info(job))
        _keep_own_key(own_key or _own_key_file(job.job_id), own_copy)
        # The last section is empty. The courier could read a private part, and a stolen key file would open a key.
        for document in (prepared.envelope, opening.sign(owner.identity), b""):
            file.write(memoryview(framed(document)))
    return job.job_id


async def submit_packed(
    connection: ClientConnection,
    path: Path,
    progress: ProgressCallback,
    require_usable: Callable[[JobBinding], Awaitable[None]],
) -> Job:
    """Submit a packed job. Repeating this is harmless. Nothing is sent if ``require_usable`` refuses its epoch."""
    with open_file(path) as file:
        packed = await asyncio.to_thread(PackedJob.open, file, None)
        job, until = packed.binding.job_id, packed.manifest.not_after
        with connection.waiting(until):
            try:
                await require_usable(packed.binding)
            except KeyquorumError:
                with suppress(KeyquorumError):  # an earlier call may have submitted it in time
                    state = await connection.unary(connection.jobs.Get, pb.GetJobRequest(job_id=job))
                    if hint(state).opening:
                        return job_from_wire(state, packed.manifest.owner_identity, job)
                raise
            state = await connection.unary(connection.jobs.Submit, pb.SubmitRequest(manifest=packed.manifest_envelope))
            if not hint(state).opening:
                await require_usable(packed.binding)  # the coordinator can hold its answer until after a rotation
                await upload(connection, job, "bundle", packed.bundle, progress, until=until)
                commit = pb.CommitRequest(job_id=job, opening=packed.opening_envelope)
                state = await connection.unary(connection.jobs.Commit, commit)
    return job_from_wire(state, packed.manifest.owner_identity, job)


async def fetch_packed(
    connection: ClientConnection,
    profile: Profile,
    job: str,
    claimed: UnverifiedValue[pb.Outcome],
    out: Path,
    progress: ProgressCallback,
) -> None:
    """Write an ended job's proofs and encrypted artifacts to ``out``. :func:`unpack` verifies them."""
    outcome = to_verify(claimed)
    state = job_from_wire(as_unverified(outcome.job), peek_request(outcome.job.manifest).document.owner_identity, job)
    if not outcome.statement:
        raise no_statement(state)
    if not outcome.leaf_proof:
        raise UnavailableError(
            Reason.LEDGER_UNWITNESSED, "the custodians have not cosigned the job's release yet", next_step="Try again."
        )
    artifacts = ResultStatement.peek(outcome.statement).artifacts
    try:
        if proof := await fetch_committee(connection, profile, peek_request(outcome.job.manifest).binding()):
            outcome.committee.CopyFrom(proof)
    except KeyquorumError as error:  # the receipts of the present custodians may be enough
        _LOG.warning("warning: if `job unpack` refuses this result, fetch it again: %s", error.message)
    with writing(out) as file:

        async def write(data: bytes) -> None:
            await asyncio.to_thread(file.write, memoryview(data))

        await write(_RESULT_MAGIC + framed(outcome.SerializeToString()))
        for kind in _ARTIFACTS:
            found = artifacts.get(kind)
            await write(u64be(found.size if found else 0))
            if found:
                await download(connection, job, kind, write, found.size, bytes.fromhex(found.sha256), progress)


def _verified(message: pb.Outcome, job: JobBinding, owner: PublicIdentity, roster: Roster) -> VerifiedOutcome:
    """Without a valid proof of an earlier committee, only the keys and the rule of ``roster`` count."""
    made_for, step = MadeFor(roster.quorum_of(), roster, is_certified=False), _FETCH_AGAIN
    if message.HasField("committee"):
        try:
            made_for = open_committee(message.committee, job, roster)
        except KeyquorumError as error:
            step = f"Earlier custodians do not count: {error.message}. {step}"
    outcome, now = outcome_from_wire(as_unverified(message)), int(time.time())
    try:
        return verify_outcome(outcome, job=job.job_id, owner=owner, roster=roster, made_for=made_for, now=now)
    except RefusedError as error:
        if error.reason in (Reason.NO_QUORUM, Reason.SIGNATURE, Reason.UNKNOWN_CUSTODIAN):
            error.next_step = f"{step} {error.next_step or ''}".rstrip()
        raise


async def unpack(
    job: Path, result: Path, roster: Roster, owner: LoadedKeys, progress: ProgressCallback, own_key: Path | None = None
) -> Result:
    """Verify a fetched result from the roster to the worker's signature, and decrypt it."""
    with open_file(job) as file:
        packed = PackedJob.open(file, owner.identity.public)
    sealed = packed.own_key or _read_own_key(own_key or _own_key_file(packed.binding.job_id))
    key = packed.binding.key_from(owner.recipient.open(sealed, _own_info(packed.binding)))
    with open_file(result) as file:
        proofs, *artifacts = read_sections(file, _RESULT_MAGIC, 3, "job fetch")
        try:
            message = pb.Outcome.FromString(proofs.read(MAX_MESSAGE))  # they have the evidence of up to 64 ranks
        except DecodeError:
            raise MalformedError(Reason.MALFORMED, f"{result} is damaged", next_step="Copy the file again.") from None
        outcome = _verified(message, packed.binding, owner.identity.public, roster)
        outcome = replace(outcome, manifest=packed.manifest)
        if key.key_check != outcome.opening.key_check_bytes:
            raise RefusedError(Reason.UNSEAL, f"the key in {job} is not the one that its owner signed")

        async def copy(kind: str, write: Callable[[bytes], Awaitable[None]], size: int, sha256: bytes) -> None:
            section = artifacts[_ARTIFACTS.index(kind)]
            _require_digest(section, sha256, kind)
            for piece in section.pieces():
                await write(piece)

        if is_held(outcome.statement):
            return await fetch_held(copy, outcome, key, message.decisions, owner, from_cache=True)
        return await fetch_result(copy, outcome, key, from_cache=True, progress=progress)
