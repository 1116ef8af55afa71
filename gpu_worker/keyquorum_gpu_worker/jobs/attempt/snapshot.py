"""Encrypts the checkpoint folder of a job that is running, and unpacks it on another worker.

The job is not trusted, and changes the folder at any time. Its files are therefore first hard-linked into a folder that
the job cannot reach, without following symbolic links. The job can replace them afterwards. If it writes into one of
them instead, the snapshot is dropped. So a snapshot is the folder as it was at one moment.
"""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from keyquorum_core.encoding.streams import ByteSink, ByteSource
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.artifact import DecryptingReader, EncryptingWriter
from keyquorum_core.job.bundle import read_bundle, write_bundle
from keyquorum_core.job.live_artifacts import MAX_ENTRIES, checkpoint_limits
from keyquorum_gpu_worker.sandbox.scratch import MAX_DEPTH, ScratchFolder, failure, remove_tree
from keyquorum_runtime.blocks.stages import ParallelStages

_UNFINISHED: Final = ".tmp"
_QUIET_SECONDS: Final = 0.25  # a program that is in the middle of a file writes to it again within this time
_LAST_SECONDS: Final = 2.0  # also covers the time that the worker needs to end the job's processes


class FilesChangedError(Exception):
    """The job changed its files during the snapshot, or has ended."""


class _Stamp(NamedTuple):
    inode: int
    mode: int
    size: int
    modified: int

    @staticmethod
    def of(found: os.stat_result) -> _Stamp:
        return _Stamp(found.st_ino, found.st_mode, found.st_size, found.st_mtime_ns)


Listing = dict[str, _Stamp]


class CheckpointSnapshots:
    """The checkpoint folder of one job. All methods block. Set ``ended`` to interrupt :meth:`seal`."""

    def __init__(self, folder: ScratchFolder, key: bytes, bound: bytes, most_bytes: int) -> None:
        self.ended = threading.Event()
        self.left_out = 0
        """The number of links and special files at the last snapshot."""
        self._folder = folder.checkpoint
        self._private = folder.path / "snapshot"
        self._key = key
        self._bound = bound
        self._limits = checkpoint_limits(most_bytes)

    def listing(self, each: Callable[[str, int, str, os.stat_result], None] = lambda *entry: None) -> Listing:
        """Everything in the folder except folders. ``each`` gets the path, its folder's descriptor, name and status.

        Raises :class:`FilesChangedError`, :class:`RefusedError` (``TOO_LARGE``) and :class:`OSError`."""
        out: Listing = {}
        count = 0

        def walk(name: str, parent: int | None, prefix: str) -> None:
            nonlocal count
            folder = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            try:
                with os.scandir(folder) as entries:
                    for entry in entries:
                        count += 1
                        if count > MAX_ENTRIES or prefix.count("/") > MAX_DEPTH:
                            raise RefusedError(Reason.TOO_LARGE, "the checkpoint has too many files or folders")
                        if entry.name.endswith(_UNFINISHED):
                            continue
                        found = entry.stat(follow_symlinks=False)
                        if stat.S_ISDIR(found.st_mode):
                            walk(entry.name, folder, f"{prefix}{entry.name}/")
                        else:
                            out[prefix + entry.name] = _Stamp.of(found)
                            each(prefix + entry.name, folder, entry.name, found)
            finally:
                os.close(folder)

        try:
            walk(str(self._folder), None, "")
        except (FileNotFoundError, NotADirectoryError):
            raise FilesChangedError from None
        return out

    def was_being_written(self, listing: Listing, ended_at: float) -> bool:
        """Whether the program was writing into one of these files just before the unix time ``ended_at``.

        A file that got its name by a rename is complete. Its folder has then changed after it."""
        recent = {path: stamp for path, stamp in listing.items() if stamp.modified / 1e9 > ended_at - _LAST_SECONDS}
        return any(
            not stamp.size or stamp.modified > (self._folder / path).parent.lstat().st_mtime_ns
            for path, stamp in recent.items()
        )

    def seal(self, sink: ByteSink, expected: Listing | None = None) -> Listing:
        """Write the encrypted folder to ``sink``. Raises as :meth:`listing` does, and ``BUNDLE`` for a name or a size
        that a bundle cannot have. The folder must have the listing ``expected``, or else not be empty."""
        held: dict[str, Path] = {}

        def hold(path: str, folder: int, name: str, found: os.stat_result) -> None:
            if stat.S_ISREG(found.st_mode) and found.st_nlink == 1:  # another link could be outside of the job
                held[path] = self._private / str(len(held))
                os.link(name, held[path], src_dir_fd=folder, follow_symlinks=False)

        def require_unchanged() -> None:
            if any(_Stamp.of(file.lstat()) != listing[path] for path, file in held.items()):
                raise FilesChangedError

        def require_running(done: int) -> None:
            if self.ended.is_set():
                raise FilesChangedError

        self._private.mkdir(mode=0o700)
        try:
            listing = self.listing(hold)
            wrong = not listing if expected is None else listing != expected
            if wrong or self.listing() != listing or self.ended.wait(_QUIET_SECONDS):
                raise FilesChangedError
            require_unchanged()
            with EncryptingWriter(self._key, sink, self._bound, progress=require_running) as writer:
                write_bundle(
                    [(path, listing[path].size, partial(_read, file)) for path, file in held.items()],
                    writer,
                    executable={path for path in held if listing[path].mode & stat.S_IXUSR},
                    limits=self._limits,
                )
            require_unchanged()
        except MalformedError:  # a file's size has changed
            raise FilesChangedError from None
        finally:
            remove_tree(self._private)
        self.left_out = len(listing) - len(held)
        return listing

    def restore(self, source: ByteSource, user: int | None) -> Listing:
        """Fill the empty folder before the job starts. After an error, it is still empty.

        Raises ``ARTIFACT`` or ``BUNDLE`` unless this is a checkpoint of this job, and ``STORAGE``."""
        try:
            self._private.mkdir(mode=0o700)
            with DecryptingReader(self._key, source, self._bound) as reader:
                for file in read_bundle(reader, self._limits):
                    path = self._private / file.name  # the reader has checked the name
                    path.parent.mkdir(parents=True, exist_ok=True)
                    with path.open("xb") as out, ParallelStages(out.write) as stages:
                        stages.copy_from(file.reader, file.size)
                    path.chmod(0o700 if file.executable else 0o600)
            if user is not None:
                for path in self._private.rglob("*"):
                    os.chown(path, user, user)
            # The folder itself must stay, because a sandbox that was built ahead of the job has mounted it.
            for path in list(self._private.iterdir()):
                path.rename(self._folder / path.name)
            return self.listing()
        except OSError as error:
            raise failure("the checkpoint could not be unpacked", error) from None
        finally:
            remove_tree(self._private)


def _read(file: Path) -> BinaryIO:
    return file.open("rb")
