"""Decrypts a job's bundle into its private folder, and encrypts its results and its log."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from keyquorum_core.datasets.code import executables_digest
from keyquorum_core.datasets.software import SoftwareItem, SoftwareItems
from keyquorum_core.encoding.streams import ByteSource, write_all
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.artifact import DecryptingReader, EncryptingWriter
from keyquorum_core.job.attachments import (
    APART,
    FOLDER,
    ITEMS,
    MAX_FILES,
    PACKS,
    PRIVATE,
    SOFTWARE,
    StoredPart,
    read_parts,
)
from keyquorum_core.job.bundle import BundleFile, BundleLimits, read_bundle, write_bundle
from keyquorum_core.job.file_hash import FileHash
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.keys import wipe
from keyquorum_gpu_worker.sandbox.memory import free_space
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, failure
from keyquorum_runtime.blocks.stages import ParallelStages

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_COPY_BYTES = 1 << 20
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
_READ_AHEAD_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class EncryptedArtifact:
    """An artifact's ciphertext in a temporary file or in memory. ``sha256`` is 32 bytes."""

    file: BinaryIO
    size: int
    sha256: bytes


def room_for_files(folder: ScratchFolder, manifest: Manifest) -> int:
    """Free bytes for the job's files. The rest is reserved for its output. On a tmpfs, this space is memory."""
    return max(0, free_space(folder) - (manifest.resources.least.output_mib << 20))


def unpack(
    key: bytes,
    source: ByteSource,
    associated_data: bytes,
    folder: ScratchFolder,
    manifest: Manifest,
    user: int | None,
    *,
    skip_software: bool = False,
    fixed_modes: bool = False,
) -> None:
    """Decrypt the bundle and write its files to ``folder.work``. They belong to the job's user, with mode 0600 or 0700.

    Secrets and software are written next to ``folder.work``. With ``skip_software``, this stops after the last other
    file; the manifest's digests prove that the files are complete. With ``fixed_modes``, a manifest without the
    option ``executables`` allows no executable file.

    Raises :class:`RefusedError`: ``ARTIFACT`` if the ciphertext is not this job's bundle, ``BUNDLE`` if it is not safe
    to unpack, and ``DIGEST`` unless its files are exactly the manifest's subjects. Raises :class:`UnavailableError`
    (``STORAGE``) if the folder is full. Files that were written before an error are removed with the folder and never
    run.
    """
    unpacking = Unpacking(folder, manifest, user, skip_software=skip_software)
    unpacking.read(key, source, associated_data)
    unpacking.finish(fixed_modes=fixed_modes)


class Unpacking:
    """:func:`unpack` in steps, for a job whose files are in several artifacts. ``parts`` names the others, after the
    bundle was read. Nothing may run before :meth:`finish` has returned."""

    def __init__(self, folder: ScratchFolder, manifest: Manifest, user: int | None, *, skip_software: bool) -> None:
        self._folder, self._manifest = folder, manifest
        subjects = {each.name: each.digest for each in manifest.subjects}
        self._skipped = {name for name in subjects if skip_software and name.startswith(SOFTWARE)}
        self._expected = {name: digest for name, digest in subjects.items() if name not in self._skipped}
        self._work, self._beside = FileWriter(folder.work, user), FileWriter(folder.path, user)
        self._executable: list[str] = []
        self.parts: dict[str, StoredPart] = {}
        self.items: tuple[SoftwareItem, ...] = ()
        """The software that is in no artifact, and is not installed yet."""

    def read(self, key: bytes, source: ByteSource, associated_data: bytes) -> None:
        """Write the files of one artifact."""
        options, room = self._manifest.options, room_for_files(self._folder, self._manifest)
        has_items = bool(options.blocks or options.sources)
        most = len(self._manifest.subjects) + bool(options.apart) + has_items + 1
        limits = BundleLimits(max_files=most, max_file_bytes=room, max_total_bytes=room)
        with DecryptingReader(key, source, associated_data) as reader:
            for file in read_bundle(reader, limits):
                if file.name == APART and options.apart and not self.parts:
                    self.parts = read_parts(file.reader.read(_COPY_BYTES) or b"", options.apart)
                elif file.name == ITEMS and has_items and file.size <= SoftwareItems.MAX_BYTES:
                    items = SoftwareItems.parse(file.reader.readall()).items
                    self.items = tuple(item for item in items if item.name not in self._skipped)
                elif file.name == PRIVATE and PRIVATE not in self._expected:
                    continue  # it was read before, or is that of an array's first job
                elif file.name not in self._skipped:
                    self._write(file)
                elif not self._expected:
                    break
            # read_bundle should read to the verified end; this makes sure of it
            if not reader.finished and not self._skipped:
                raise RefusedError(Reason.ARTIFACT, "the end of the bundle is missing")

    def note_items(self) -> None:
        """Call this when the ``items`` are written, and have the manifest's digests."""
        for item in self.items:
            self._expected.pop(item.name, None)

    def _write(self, file: BundleFile) -> None:
        options = self._manifest.options
        file_hash = FileHash.like(self._expected.get(file.name, ""))
        attached = options.packed or options.secrets or options.packages or options.image
        if options.packed and file.name.startswith(PACKS):
            self._write_pack(_HashedSource(file.reader, file_hash))
        else:
            writer = self._beside if attached and file.name.startswith(FOLDER) else self._work
            with (
                writer.creating(file.name, executable=file.executable) as write,
                ParallelStages(file_hash.update, write) as stages,
            ):
                stages.copy_from(file.reader, file.size)
        _check_subject(self._expected, file.name, file_hash.digest())
        if file.executable:
            self._executable.append(file.name)

    def _write_pack(self, content: _HashedSource) -> None:
        # Without a buffer, each header, file and padding would pass through the hash and the cipher on its own.
        with io.BufferedReader(content, _READ_AHEAD_BYTES) as buffered:
            for file in read_bundle(buffered, BundleLimits(max_files=MAX_FILES - self._work.files)):
                self._work.write(file.name, _pieces(file.reader, file.size), executable=file.executable)

    def finish(self, *, fixed_modes: bool) -> None:
        """Check that the files are exactly the manifest's."""
        options, executable = self._manifest.options, self._executable
        if self._expected:
            raise RefusedError(
                Reason.DIGEST,
                "the bundle lacks files that the manifest names",
                expected=", ".join(sorted(self._expected))[:200],
                actual="no such files",
            )
        # A grantee could switch a reviewed step off with chmod.
        if (fixed_modes or options.executables) and executables_digest(executable) != options.executables:
            raise RefusedError(
                Reason.DIGEST,
                "other files are executable than the manifest states",
                actual=", ".join(executable)[:200] or "none",
                next_step="Give the files the modes that they had for `keyquorum grant digest`, and submit the job "
                "again.",
            )
        # A grantee chooses which files are stored apart, and so the order in which reviewed code would find them.
        if fixed_modes or self.parts:
            self._work.put_in_order()
        self._folder.mark_filled()  # last, because a file that changes later counts as an output of the job


def _check_subject(expected: dict[str, str], name: str, digest: str) -> None:
    wanted = expected.pop(name, None)
    if wanted is None:
        raise RefusedError(
            Reason.DIGEST, "the bundle contains a file that the manifest does not name", actual=ascii(name)[:80]
        )
    if wanted != digest:
        raise RefusedError(
            Reason.DIGEST,
            "a file has a different digest than in the manifest",
            expected=f"{wanted} for {ascii(name)[:80]}",
            actual=digest,
        )


class _HashedSource(io.RawIOBase):
    def __init__(self, source: io.RawIOBase, file_hash: FileHash) -> None:
        self._source = source
        self.hash = file_hash

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        count = self._source.readinto(buffer) or 0
        self.hash.update(memoryview(buffer)[:count])
        return count


def _pieces(source: ByteSource, size: int) -> Iterator[bytes]:
    while size and (piece := source.read(min(size, _COPY_BYTES))):
        size -= len(piece)
        yield piece


class FileWriter:
    """Writes new files for the job's user below ``root``, before the job runs. The caller has checked their names."""

    def __init__(self, root: Path, user: int | None) -> None:
        self._root = str(root)
        self._user = user
        self._folders = {""}
        self._written: list[str] = []
        self.files = 0

    def write(self, name: str, pieces: Iterable[bytes | memoryview], *, executable: bool = False) -> None:
        """Raises :class:`RefusedError` (``BUNDLE``) if the name is taken, and :class:`UnavailableError`."""
        with self.creating(name, executable=executable) as write:
            for piece in pieces:
                write(piece)

    @contextmanager
    def creating(self, name: str, *, executable: bool) -> Iterator[Callable[[bytes | memoryview], None]]:
        """As :meth:`write`. It yields a function that appends a piece."""

        def write(piece: bytes | memoryview) -> None:
            written = 0
            while written < len(piece):
                written += os.write(descriptor, piece[written:])

        self.files += 1
        try:
            self._make_folder(name.rpartition("/")[0])
            descriptor = os.open(f"{self._root}/{name}", _NEW_FILE, 0o700 if executable else 0o600)
            try:
                yield write
                self._hand_over(descriptor)
            finally:
                os.close(descriptor)
            self._written.append(name)
        except FileExistsError:
            raise RefusedError(Reason.BUNDLE, "the bundle has a file twice") from None
        except OSError as error:
            raise failure("the bundle could not be unpacked", error) from None

    def put_in_order(self) -> None:
        """Make listings and file times independent of the order of writing. Raises :class:`UnavailableError`."""
        spare = f"{self._root}/{os.urandom(16).hex()}"
        try:
            for name in sorted([*self._written, *self._folders - {""}]):
                os.rename(path := f"{self._root}/{name}", spare)
                os.rename(spare, path)
                os.utime(path)
        except OSError as error:
            raise failure("the bundle could not be unpacked", error) from None

    def _make_folder(self, name: str) -> None:
        if name not in self._folders:
            self._make_folder(os.path.dirname(name))
            Path(self._root, name).mkdir(0o700, exist_ok=True)  # several writers and threads can share a folder
            self._hand_over(f"{self._root}/{name}")
            self._folders.add(name)

    def _hand_over(self, file: str | int) -> None:
        if self._user is not None:
            os.chown(file, self._user, self._user)


def _open_plain(path: Path) -> BinaryIO:
    try:
        return os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), "rb")
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, "the job's output cannot be read", actual=error.strerror) from None


def seal_output(
    key: bytes, files: Mapping[str, tuple[Path, int, bool]], associated_data: bytes, sink: BinaryIO
) -> EncryptedArtifact:
    """Encrypt the output files as a result bundle and write it to ``sink``. Raises :class:`RefusedError` (``BUNDLE``)
    for a file name that a bundle cannot contain."""
    limits = BundleLimits(max_files=max(1, len(files)), max_file_bytes=1 << 50, max_total_bytes=1 << 50)
    with ArtifactSink(sink) as artifact, EncryptingWriter(key, artifact, associated_data) as writer:
        write_bundle(
            [(name, size, lambda path=path: _open_plain(path)) for name, (path, size, _) in files.items()],
            writer,
            executable=[name for name, (_, _, executable) in files.items() if executable],
            limits=limits,
        )
    return artifact.sealed()


def seal_log(key: bytes, log: bytearray, associated_data: bytes, sink: BinaryIO) -> EncryptedArtifact:
    """Encrypt the log, write it to ``sink``, then wipe the log."""
    with ArtifactSink(sink) as artifact, EncryptingWriter(key, artifact, associated_data) as writer:
        writer.write(log)
    wipe(log)
    return artifact.sealed()


class ArtifactSink(ParallelStages):
    """Writes ciphertext to ``file``, and computes its SHA-256 at the same time."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._digest = hashlib.sha256()
        super().__init__(self._digest.update, partial(write_all, file))

    def sealed(self) -> EncryptedArtifact:
        """Call this after the ``with`` block. Raises :class:`OSError` if the last bytes find no room."""
        self._file.flush()
        return EncryptedArtifact(self._file, self.size, self._digest.digest())
