"""Fetches the checkpoint of a job that did not complete, and passes it on to a new job (docs/spec/interim.md).

A checkpoint is authenticated by its job's key. The coordinator can offer an older one or none, but no other bytes. The
temporary files hold only ciphertext.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, Final

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.files.placing import place
from keyquorum.cluster.progress import ProgressCallback
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.jobs.outcomes.verify import OpenedJob
from keyquorum.jobs.transfer import download, upload
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.artifact import DecryptingReader, EncryptingWriter
from keyquorum_core.job.bundle import read_bundle
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS, RESUMED_FROM, checkpoint_binding, checkpoint_limits
from keyquorum_core.job.ranks import LABEL_BYTES, kind_of, rank_checkpoint_binding
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import hint

_PIECE_BYTES: Final = 1 << 20
_PACKAGING_BYTES: Final = 64 << 20  # more than the headers and the padding of a checkpoint's files


@dataclass(frozen=True, slots=True)
class _Part:
    """The verified ciphertext of one rank's folder. ``label`` is empty for a job on one machine."""

    rank: int
    label: bytes
    file: BinaryIO

    def binding(self, job_id: str) -> bytes:
        return rank_checkpoint_binding(job_id, self.rank, self.label) if self.label else checkpoint_binding(job_id)


class _Ciphertext:
    """A finished file to upload."""

    def __init__(self, file: BinaryIO, sha256: bytes) -> None:
        self._file = file
        self.size = file.tell()
        self.sha256 = sha256

    def piece(self, offset: int) -> bytes:
        self._file.seek(offset)
        return self._file.read(_PIECE_BYTES)

    def resume(self, offset: int) -> int:
        return offset


class JobCheckpoint:
    """One checkpoint of the job ``job_id``, with a part for each of its machines. Call :meth:`close` at the end."""

    def __init__(self, job: OpenedJob, key: DerivedKey) -> None:
        self.job_id = job.binding.job_id
        self._manifest = job.manifest
        self._key = key.purpose_key("result")
        self._most_bytes = job.manifest.resources.output_mib << 20
        self._largest_part = 0
        self._parts: list[_Part] = []
        self._files = ExitStack()

    async def download(self, connection: ClientConnection, kind: str, progress: ProgressCallback) -> None:
        """Fetch and verify all parts of the stored checkpoint ``kind``.

        Raises :class:`StateError` if one is missing, :class:`RefusedError` and :class:`MalformedError` if one is
        damaged, and :class:`UnavailableError`."""
        for rank in range(self._manifest.options.nodes):
            with _temporary_space():
                file = self._files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it
                await self._download_part(connection, kind_of(kind, rank), file, progress)
                await asyncio.to_thread(self._verify, rank, file)
        # A rank may have been lost while the others stored their parts, or the coordinator could mix two checkpoints.
        if len({part.label for part in self._parts}) != 1:
            raise RefusedError(Reason.ARTIFACT, "the parts of the checkpoint are from different moments")

    async def _download_part(
        self, connection: ClientConnection, kind: str, file: BinaryIO, progress: ProgressCallback
    ) -> None:
        request = pb.StatArtifactRequest(job_id=self.job_id, kind=kind)
        stored = hint(await connection.unary(connection.artifacts.Stat, request))
        if not stored.complete:
            raise StateError(Reason.NOT_FOUND, "a part of the checkpoint is missing", actual=kind)
        # The coordinator could fill this machine's disk.
        if stored.size > 2 * self._most_bytes + _PACKAGING_BYTES:
            raise MalformedError(Reason.TOO_LARGE, "the checkpoint is larger than the job's manifest allows")

        async def write(data: bytes) -> None:
            await asyncio.to_thread(file.write, data)

        await download(connection, self.job_id, kind, write, stored.size, stored.sha256, progress)

    def _verify(self, rank: int, file: BinaryIO) -> None:
        file.seek(0)
        part, size = _Part(rank, file.read(LABEL_BYTES if self._manifest.options.nodes > 1 else 0), file), 0
        with self._reader(part) as reader:
            for entry in read_bundle(reader, checkpoint_limits(self._most_bytes)):
                size += entry.size
                while entry.reader.read(_PIECE_BYTES):
                    pass
        self._parts.append(part)
        self._largest_part = max(self._largest_part, size)

    def _reader(self, part: _Part) -> DecryptingReader:
        part.file.seek(len(part.label))
        return DecryptingReader(self._key, part.file, part.binding(self.job_id))

    def save(self, directory: Path) -> tuple[Path, ...]:
        """Write the files, for a job on several machines into a folder ``rank-N`` for each. This blocks.

        Raises :class:`StateError` (``EXISTS``) unless ``directory`` is new or empty, and :class:`UnavailableError`."""
        written = []
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            require_empty(directory)
            for part in self._parts:
                prefix = f"rank-{part.rank}/" if part.label else ""
                with self._reader(part) as reader:
                    for entry in read_bundle(reader, checkpoint_limits(self._most_bytes)):
                        with place(directory, prefix + entry.name, executable=entry.executable) as file:
                            shutil.copyfileobj(entry.reader, file, _PIECE_BYTES)
                        written.append(directory / prefix / entry.name)
        except OSError as error:
            message = f"the checkpoint can't be written to {directory}"
            raise UnavailableError(Reason.STORAGE, message, actual=error.strerror) from None
        return tuple(written)

    def continued_by(self, settings: JobSettings) -> JobSettings:
        """The settings of a job that starts from this checkpoint. Raises :class:`RefusedError` (``ARTIFACT``) if its
        workers could not restore it."""
        if settings.options.nodes != len(self._parts):
            raise RefusedError(
                Reason.ARTIFACT,
                f"the checkpoint of job {self.job_id} is for another number of machines",
                expected=len(self._parts),
                actual=settings.options.nodes,
                next_step="Set `nodes` as before, or download the checkpoint with `keyquorum job checkpoint`.",
            )
        if self._largest_part > settings.resources.output_mib << 20:
            raise RefusedError(
                Reason.ARTIFACT,
                f"the checkpoint of job {self.job_id} is larger than the new job allows",
                expected=f"at most {settings.resources.output_mib} MiB",
                actual=f"{self._largest_part} bytes",
                next_step="Raise `output_mib` under [resources] in job.toml.",
            )
        return settings.overridden(env={RESUMED_FROM: self.job_id})

    async def upload_for(
        self, connection: ClientConnection, job_id: str, key: DerivedKey, progress: ProgressCallback, until: float
    ) -> None:
        """Store it as the first checkpoint of a job that is not committed yet, encrypted under that job's ``key``."""
        for part in self._parts:
            with _temporary_space(), tempfile.TemporaryFile() as file:
                source = await asyncio.to_thread(self._encrypt_for, job_id, key, part, file)
                kind = kind_of(CHECKPOINT_KINDS[0], part.rank)
                await upload(connection, job_id, kind, source, _of_checkpoint(progress), until=until, is_new=True)

    def _encrypt_for(self, job_id: str, key: DerivedKey, part: _Part, file: BinaryIO) -> _Ciphertext:
        file.write(part.label)
        with (
            self._reader(part) as reader,
            EncryptingWriter(key.purpose_key("result"), file, part.binding(job_id)) as writer,
        ):
            writer.copy_from(reader)
        file.seek(0)
        digest = hashlib.sha256()
        while piece := file.read(_PIECE_BYTES):
            digest.update(piece)
        return _Ciphertext(file, digest.digest())

    def close(self) -> None:
        """Delete the temporary files."""
        self._files.close()


async def stored_checkpoints(connection: ClientConnection, job_id: str) -> list[str]:
    """The kinds of a finished job's checkpoints, the newest first. Raises :class:`UnavailableError`
    (``UNSUPPORTED``) if the coordinator keeps none."""
    message = hint(await connection.unary(connection.jobs.Get, pb.GetJobRequest(job_id=job_id)))
    if not message.HasField("checkpoints"):
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "the coordinator runs release 0.5, which keeps no checkpoints of finished jobs",
            next_step="Ask its admin to upgrade it.",
        )
    return list(dict.fromkeys(state.kind for state in message.checkpoints.stored if state.kind in CHECKPOINT_KINDS))


def no_checkpoint(job_id: str, what: str = "checkpoint") -> StateError:
    return StateError(
        Reason.NOT_FOUND,
        f"job {job_id} has no {what}",
        next_step="A job keeps what it has saved in $KEYQUORUM_CHECKPOINT unless it has completed, or uses a grant.",
        details={"job": job_id},
    )


def require_empty(directory: Path) -> None:
    """A program would take files from two checkpoints for one. Raises :class:`StateError` (``EXISTS``)."""
    if any(files or folders for _, folders, files in os.walk(directory)):
        raise StateError(Reason.EXISTS, f"{directory} is not empty", next_step="Give the checkpoint a new folder.")


def _of_checkpoint(progress: ProgressCallback) -> ProgressCallback:
    return lambda report: progress(replace(report, part="checkpoint"))


@contextmanager
def _temporary_space() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE,
            "the checkpoint can't be stored on this machine",
            actual=error.strerror,
            next_step=f"Check the free space in {tempfile.gettempdir()}, or set TMPDIR to another folder.",
        ) from None
