"""Stores a job's large inputs apart from its bundle, so that the next job can use them again.

Each part has a random key, which travels in the bundle of every job that uses it (docs/spec/bundle.md). This machine
keeps a note of each part that it has uploaded, encrypted under the owner's identity. The manifest names the digest of
every file, and the worker checks it: neither a note nor the coordinator can make a job run with other bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
import json
import os
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.bundling import EncryptedFolder
from keyquorum.jobs.folders.digests import LARGE_BYTES
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.jobs.folders.stamps import stamp_of
from keyquorum.jobs.transfer import upload
from keyquorum.jobs.upload_turns import UploadTurn
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.encoding.names import JOB_ID
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.artifact import KEY_BYTES, ciphertext_size
from keyquorum_core.job.attachments import APART, FOLDER, SOFTWARE, StoredPart, write_parts
from keyquorum_core.job.bundle import bundle_size
from keyquorum_core.job.manifest import Manifest, Subject
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.rpc.unverified import hint

APART_BYTES = 32 << 20  # fewer bytes are sent faster than they are looked up
_NOTES: Final = "uploads"
_MOST_NOTES: Final = 64


@dataclass(slots=True)
class _Note:
    """A part that ``job`` has uploaded: its key in hex, and the digest and stamp of each file."""

    job: str = ""
    key: str = field(default_factory=lambda: secrets.token_hex(KEY_BYTES), repr=False)
    digests: dict[str, str] = field(default_factory=dict)
    stamps: dict[str, str] = field(default_factory=dict)


class Apart:
    """The parts of one job. Call :meth:`plan`, :meth:`send`, :meth:`remember` after the commit, and :meth:`close`."""

    def __init__(self, state_dir: Path, folder: JobFolder, *, with_software: bool = False) -> None:
        self._state_dir = state_dir
        self._notes_folder = state_dir / _NOTES
        self._turns: list[UploadTurn] = []
        self._folder = folder
        self._files = _divide(folder, with_software=with_software)
        self._blake3: set[str] = set()
        self._names: dict[str, str] = {}
        self._notes: dict[str, _Note] = {}

    async def plan(
        self,
        connection: ClientConnection,
        owner: LoadedKeys,
        record: KeyRecord,
        settings: JobSettings,
        progress: ProgressCallback,
        *,
        provenance: bool,
        known: Mapping[str, str],
    ) -> tuple[tuple[Subject, ...], JobSettings]:
        """The manifest's subjects, and the settings with the option ``apart``. ``known`` has digests of other files."""
        # Grants and provenance statements name files by SHA-256.
        if not (settings.options.data or provenance):
            kinds = ("inputs",) if settings.options.packages else self._files  # so do the indexes of packages
            large = (file for kind in kinds for file in self._files.get(kind, ()) if file.size >= LARGE_BYTES)
            self._blake3 = {file.name for file in large}
        # A worker that one job allows gets the part's key. So all jobs that share it must allow the same workers.
        scope = [owner.owner_identity.fingerprint, record.key_id, record.epoch, settings.classification]
        scope += [settings.export_control, settings.options.worker_images]
        scope += map(sorted, (settings.regions, settings.evidence_types, settings.purposes))
        subjects = await asyncio.to_thread(self._read, owner, json.dumps(scope), dict(known), progress)
        for kind in sorted(self._notes):  # all tasks take their turns in one order
            await self._find_or_take_turn(connection, kind, progress)
        if not self._notes:
            return subjects, settings
        sources = {kind: note.job for kind, note in self._notes.items()}
        return subjects, replace(settings, options=replace(settings.options, apart=sources))

    async def send(
        self, connection: ClientConnection, job: str, manifest: Manifest, progress: ProgressCallback
    ) -> tuple[JobFolder, tuple[Subject, ...]]:
        """Upload the parts that no earlier job has. Returns the files of the job's own bundle, and their digests."""
        if not self._notes:
            return self._folder, manifest.subjects
        for kind, note in self._notes.items():
            size = self._size(kind)
            if note.job:
                progress(Progress(Stage.UPLOAD, size, size, f"{kind}: unchanged since job {note.job}", kind))
                continue

            def report(each: Progress, kind: str = kind) -> None:
                for turn in self._turns:
                    turn.note_progress()
                progress(replace(each, part=kind))

            files, key = replace(self._folder, files=self._files[kind]), bytes.fromhex(note.key)
            part = EncryptedFolder(files, manifest.subjects, job, key, report, kind=kind, stamps=note.stamps)
            with contextlib.closing(part):
                await upload(connection, job, kind, part, report, until=manifest.not_after)
        listed = write_parts(
            {kind: StoredPart(bytes.fromhex(note.key), self._size(kind)) for kind, note in self._notes.items()}
        )
        stored = {name for note in self._notes.values() for name in note.digests}
        rest = (*(file for file in self._folder.files if file.name not in stored), FolderFile.of(APART, listed))
        subjects = (*manifest.subjects, Subject(APART, hashlib.sha256(listed).hexdigest()))
        return replace(self._folder, files=rest), subjects

    async def remember(self, job: str) -> None:
        """Keep the notes. If that fails, the next job uploads its files again."""
        if self._notes:
            await asyncio.to_thread(self._write, job)

    def close(self) -> None:
        """Let the tasks go on that wait for these parts."""
        for turn in self._turns:
            turn.give_back()

    @property
    def borrows(self) -> bool:
        """Whether the job needs a part of another job."""
        return any(note.job for note in self._notes.values())

    async def _find_or_take_turn(self, connection: ClientConnection, kind: str, progress: ProgressCallback) -> None:
        """Use the part of an earlier job, also if that is still being uploaded. Otherwise this task uploads it."""
        if await self._find(connection, kind):
            return
        content = json.dumps(self._notes[kind].digests, sort_keys=True).encode()
        turn = UploadTurn(
            self._state_dir, hmac.digest(self._key(b"turn"), content + self._names[kind].encode(), "sha256").hex()
        )
        self._turns.append(turn)
        await turn.take(kind, progress)
        if await self._find(connection, kind):
            turn.give_back()

    async def _find(self, connection: ClientConnection, kind: str) -> bool:
        own = self._notes[kind]
        for note in await asyncio.to_thread(self._load, self._names[kind]):
            if note.digests != own.digests:
                continue
            if await self._is_stored(connection, note.job, kind):
                self._notes[kind] = replace(note, stamps=own.stamps)
                return True
            with contextlib.suppress(OSError):
                (self._notes_folder / f"{self._names[kind]}.{note.job}").unlink()
        return False

    def _size(self, kind: str) -> int:
        return ciphertext_size(bundle_size((file.name, file.size) for file in self._files[kind]))

    async def _is_stored(self, connection: ClientConnection, job: str, kind: str) -> bool:
        try:
            request = pb.StatArtifactRequest(job_id=job, kind=kind)
            state = hint(await connection.unary(connection.artifacts.Stat, request))
        except KeyquorumError:  # the job was deleted
            return False
        return state.complete and state.size == self._size(kind)

    def _read(
        self, owner: LoadedKeys, scope: str, known: dict[str, str], progress: ProgressCallback
    ) -> tuple[Subject, ...]:
        """Hash the files whose digests no note has, and begin a note for each part."""
        stamps = {file.name: stamp_of(file) for files in self._files.values() for file in files}
        self._identity = owner.identity
        for kind, files in self._files.items():
            listed = [(file.name, file.size, file.executable, file.name in self._blake3) for file in files]
            shape = json.dumps([scope, kind, listed])
            self._names[kind] = hmac.digest(self._key(b"name"), shape.encode(), "sha256").hex()
            for note in self._load(self._names[kind]):
                unchanged = (name for name, stamp in note.stamps.items() if stamp == stamps[name] != "")
                known |= {name: note.digests[name] for name in unchanged}
        subjects = self._folder.subjects(known, progress, self._blake3)
        digests = {each.name: each.digest for each in subjects}
        for kind, files in self._files.items():
            self._notes[kind] = _Note(digests={file.name: digests[file.name] for file in files})
            # A digest belongs to a stamp only if the file had that stamp before and after it was read.
            steady = {each.name for each in files if each.name in known or stamp_of(each) == stamps[each.name]}
            self._notes[kind].stamps = {name: stamps[name] for name in steady}
        return subjects

    def _key(self, use: bytes) -> bytes:
        """Each note has its own. Otherwise one call to a keeper would open all notes that are written after its end."""
        return self._identity.resume_key(hashlib.sha512(b"keyquorum/v1/uploads" + use).digest())

    def _load(self, name: str) -> list[_Note]:
        """The notes of parts whose files have the same names and sizes."""
        notes = []
        for path in self._notes_folder.glob(f"{name}.*"):
            with contextlib.suppress(OSError, InvalidTag, ValueError):
                data = path.read_bytes()
                nonce, sealed = data[:12], data[12:]
                notes.append(_Note(**json.loads(AESGCM(self._key(nonce)).decrypt(nonce, sealed, path.name.encode()))))
        return notes

    def _write(self, job: str) -> None:
        with contextlib.suppress(OSError, KeyquorumError):
            self._notes_folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            for kind, note in self._notes.items():
                note.job = note.job or job
                name, nonce = f"{self._names[kind]}.{note.job}", secrets.token_bytes(12)
                sealed = AESGCM(self._key(nonce)).encrypt(nonce, json.dumps(asdict(note)).encode(), name.encode())
                replace_file(self._notes_folder / name, nonce + sealed, mode=0o600, durable=False)
            _remove(sorted(self._notes_folder.iterdir(), key=os.path.getmtime)[:-_MOST_NOTES])


def forget_parts(state_dir: Path, job: str) -> None:
    """Delete the notes, and so the keys, of the parts that a deleted job has uploaded."""
    if JOB_ID.fullmatch(job):
        with contextlib.suppress(OSError):  # the ciphertext is gone
            _remove(list((state_dir / _NOTES).glob(f"*.{job}")))


def _remove(paths: Sequence[Path]) -> None:
    for path in paths:
        path.unlink(missing_ok=True)


def _divide(folder: JobFolder, *, with_software: bool) -> Mapping[str, tuple[FolderFile, ...]]:
    """The files of each part that is worth it. Software is a part only for nodes that know no stored items."""
    options = folder.settings.options
    has_software = with_software and bool(options.packages or options.image)
    groups = {
        "inputs": tuple(file for file in folder.files if file.size >= LARGE_BYTES and not file.name.startswith(FOLDER)),
        "software": tuple(file for file in folder.files if has_software and file.name.startswith(SOFTWARE)),
    }
    large = {kind: files for kind, files in groups.items() if sum(file.size for file in files) >= APART_BYTES}
    # A folder without attachments may use the reserved name for files of its own.
    return {} if options.folder_of or (large and (folder.root / FOLDER).exists()) else large
