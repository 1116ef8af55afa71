"""Bundles, encrypts and hashes a job's folder piece by piece while it is uploaded. Nothing is written to disk.

The latest ciphertext stays in memory, so that a broken upload can resume. No position is encrypted twice under one
nonce, because a file could have changed in between: an upload that must go back further starts again with a new salt.
"""

from __future__ import annotations

import hashlib
import io
import os
import threading
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, BinaryIO, Final

from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.digests import LARGE_BYTES
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.folders.stamps import stamp_of
from keyquorum_core.encoding.streams import fill
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.artifact import SEGMENT_BYTES, EncryptingWriter, binding, ciphertext_size
from keyquorum_core.job.attachments import APART_KINDS, NO_DIGEST
from keyquorum_core.job.bundle import bundle_size, frames
from keyquorum_core.job.file_hash import FileHash
from keyquorum_core.job.manifest import Subject
from keyquorum_runtime.blocks.buffers import Buffers

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

KEPT_BYTES = 64 << 20  # more than the network and the coordinator usually hold uncommitted
_STEP_BYTES: Final = 2 << 20
_BEHIND: Final = 16  # pieces that may wait for their digest
_TICK_SECONDS: Final = 2  # of the coarsest file times


class EncryptedFolder:
    """The encrypted bundle as a :class:`keyquorum.jobs.transfer.Outgoing`. Close it after the upload.

    Reading raises :class:`RefusedError` (``BUNDLE``) if a file has changed since its digest was computed for the
    manifest, and :class:`UnavailableError` (``STORAGE``).
    """

    def __init__(
        self,
        folder: JobFolder,
        subjects: Iterable[Subject],
        job: str,
        key: bytes,
        progress: ProgressCallback,
        *,
        kind: str = "bundle",
        stamps: Mapping[str, str] | None = None,
    ) -> None:
        """``kind`` names the artifact. ``stamps`` has those that files had when their digests were computed."""
        self._kind, self._stamps = kind, stamps or {}
        self._folder = folder
        if folder.settings.options.folder_of:  # the manifest's subjects are in another job's bundle
            subjects = JobFolder.subjects(folder)
        self._promised = {each.name: each.digest for each in subjects}
        self._job, self._key, self._progress = job, key, progress
        self._total = bundle_size((file.name, file.size) for file in folder.files)
        self.size = ciphertext_size(self._total)
        self._lock = threading.Lock()  # the thread of a broken attempt may still be reading
        self._hasher = ThreadPoolExecutor(1, "keyquorum-digest")  # SHA-256 takes longer than all the rest
        self._hashing: deque[Future[None]] = deque()
        self._buffers, self._room = Buffers(), memoryview(b"")
        self._start()

    def _start(self) -> None:
        self._digest = hashlib.sha256()
        self._kept: deque[tuple[int, bytes | memoryview]] = deque()
        self._made = 0
        self._steps = self._encrypt()

    @property
    def sha256(self) -> bytes:
        with self._lock:
            self._hashed(0)
            if self._made < self.size:
                return b""
            return NO_DIGEST if self._kind in APART_KINDS else self._digest.digest()

    def _hashed(self, behind: int) -> None:
        while len(self._hashing) > behind:
            self._hashing.popleft().result()

    def resume(self, offset: int) -> int:
        with self._lock:
            if self._kept and self._kept[0][0] <= offset <= self._made:
                return offset
            self._steps.close()
            self._start()
            return 0

    def piece(self, offset: int) -> bytes | memoryview:
        with self._lock:
            while offset == self._made and next(self._steps, False):
                pass
            return next((data[offset - start :] for start, data in reversed(self._kept) if start <= offset), b"")

    def close(self) -> None:
        with self._lock:
            self._steps.close()
            self._kept.clear()
            self._hasher.shutdown()

    def write(self, data: memoryview, /) -> int:
        """Takes the next ciphertext from the cipher. It lies in :meth:`_memory`, and so needs no copy."""
        self._kept.append((self._made, data))
        if self._kind not in APART_KINDS:
            self._hashing.append(self._hasher.submit(self._digest.update, self._kept[-1][1]))
            self._hashed(_BEHIND)
        self._made += len(data)
        while self._made - self._kept[0][0] > KEPT_BYTES:
            self._kept.popleft()
        return len(data)

    def _memory(self, size: int) -> memoryview:
        """The place for a segment. A large bundle uses its memory again, once no one has a view of it."""
        if self.size <= KEPT_BYTES:
            return memoryview(bytearray(size))
        if len(self._room) < size:
            self._room = self._buffers.take()
        place, self._room = self._room[:size], self._room[size:]
        return place

    def _encrypt(self) -> Generator[bool]:
        """Pauses after each piece of plaintext."""
        files, bound = {file.name: file for file in self._folder.files}, binding(self._job, self._kind)

        def report(done: int) -> None:
            self._progress(Progress(Stage.ENCRYPT, done, self._total))

        with EncryptingWriter(self._key, self, bound, progress=report, memory=self._memory) as writer:
            for frame, name in frames((file.name, file.size, file.executable) for file in files.values()):
                writer.write(frame)
                yield True
                if name:
                    yield from self._content(files[name], writer)

    def _content(self, file: FolderFile, writer: EncryptingWriter) -> Iterator[bool]:
        """A large file is not hashed a second time if its times show no change. The worker checks every digest."""
        try:
            with file.open() as opened:
                promised = self._promised[file.name]
                digest = None if file.size >= LARGE_BYTES and self._untouched(file, opened) else FileHash.like(promised)
                left = file.size
                while left and (count := _Step(opened, min(left, _STEP_BYTES), digest).into(writer)):
                    left -= count
                    yield True
                same = self._untouched(file, opened) if digest is None else digest.digest() == promised
                if left or opened.read(1) or not same:
                    raise RefusedError(
                        Reason.BUNDLE,
                        f"{file.name} changed while the job was submitted",
                        next_step="Submit the job again when no program writes to the folder.",
                    )
        except OSError as error:
            raise UnavailableError(
                Reason.STORAGE, f"{file.name} can't be read on this machine", actual=error.strerror
            ) from None

    def _untouched(self, file: FolderFile, opened: BinaryIO) -> bool:
        if stamp := self._stamps.get(file.name):
            return stamp_of(file) == stamp
        try:
            found = os.fstat(opened.fileno())
        except OSError:  # it is not a file on disk
            return False
        return max(found.st_mtime, found.st_ctime) < self._folder.read_at - _TICK_SECONDS


class _Step(io.RawIOBase):
    """The next ``size`` bytes of a file. They also go to ``digest``."""

    def __init__(self, file: BinaryIO, size: int, digest: FileHash | None) -> None:
        self._file, self._left, self._digest = file, size, digest

    def into(self, writer: EncryptingWriter) -> int:
        """Much is read straight into the cipher's buffer. Little is not worth a full buffer."""
        if self._left >= SEGMENT_BYTES:
            return writer.copy_from(self)
        data = memoryview(bytearray(self._left))
        return writer.write(data[: self.readinto(data)])

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer)
        count = fill(self._file, view[: self._left])
        self._left -= count
        if self._digest is not None:
            self._digest.update(view[:count])
        return count
