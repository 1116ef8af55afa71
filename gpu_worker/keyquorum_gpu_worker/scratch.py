"""The private folder for a job's plaintext. It is always removed when the job ends.

The folder is named ``keyquorum-job-<pid>-<random>``. Its mode is 0711, so that other users can enter but not list it.
It contains ``work`` (the bundle, and the job's working and home directory), ``output`` and ``tmp``, which belong to the
job's user and have mode 0700. It is on a tmpfs if there is one, so that no plaintext is written to a disk. The worker
keeps the folder locked. A folder whose worker was killed is removed at the next worker's start.

Files are unlinked, not overwritten. On an enclave's tmpfs, this returns their pages to encrypted memory. On a disk, the
data remains until something overwrites it. Therefore the worker logs a warning if the folder is not on a tmpfs.
"""

from __future__ import annotations

import fcntl
import os
import re
import secrets
import shutil
import stat
import tempfile
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from keyquorum_core.errors import Reason, UnavailableError

__all__ = ["JobFolder", "choose_base", "file_system_of", "measure", "remove_tree", "sweep"]

_NAME = re.compile(r"keyquorum-job-([0-9]{1,10})-[0-9a-f]{16}")
_MEMORY = ("tmpfs", "ramfs")
_SHARED_MEMORY = "/dev/shm"  # noqa: S108 - the worker only makes its own private folders there
MAX_ENTRIES = 100_000
MAX_DEPTH = 64


def file_system_of(path: Path) -> str:
    """The type of the file system that contains ``path``, from ``/proc/mounts``. Empty if it is unknown."""
    resolved = str(path.resolve())
    best, kind = "", ""
    try:
        mounts = Path("/proc/mounts").read_text(errors="replace")
    except OSError:
        return ""
    for line in mounts.splitlines():
        _, point, found, *_ = line.split(" ")
        point = point.replace("\\040", " ")
        if (resolved == point or resolved.startswith(point.rstrip("/") + "/")) and len(point) >= len(best):
            best, kind = point, found
    return kind


def choose_base(configured: Path | None) -> Path:
    """Choose the parent folder of job folders: the configured one, or shared memory, or the system's temporary folder.

    Raises :class:`UnavailableError` (``STORAGE``) if the configured folder cannot be used. Plaintext is then never
    written to another place.
    """
    if configured is not None:
        if not os.access(configured, os.W_OK | os.X_OK) or not configured.is_dir():
            raise UnavailableError(
                Reason.STORAGE,
                "the scratch folder cannot be used",
                expected=f"{configured}: a folder to which the worker can write",
                next_step="Create it, or change `scratch` in worker.toml.",
            )
        return configured
    shared = Path(_SHARED_MEMORY)
    if shared.is_dir() and os.access(shared, os.W_OK | os.X_OK) and file_system_of(shared) in _MEMORY:
        return shared
    return Path(tempfile.gettempdir())


@dataclass(frozen=True, slots=True)
class Held:
    """The contents of folders: allocated bytes, number of entries, greatest depth, and whether the worker may not read
    some of them (``closed``)."""

    size: int
    entries: int
    depth: int
    closed: bool


class JobFolder:
    """A job's private folder. Use it as a context manager, which removes the folder."""

    def __init__(self, base: Path, user: int | None) -> None:
        self.path = base / f"keyquorum-job-{os.getpid()}-{secrets.token_hex(8)}"
        self.in_memory = file_system_of(base) in _MEMORY
        try:
            self.path.mkdir(mode=0o700)
            self._lock = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.path.chmod(0o711)
            for folder in self.writable:
                folder.mkdir(mode=0o700)
                if user is not None:
                    os.chown(folder, user, user)
        except OSError as error:
            shutil.rmtree(self.path, ignore_errors=True)
            raise UnavailableError(
                Reason.STORAGE, "cannot create the job's private folder", actual=f"{error.strerror}: {base}"
            ) from None

    @property
    def work(self) -> Path:
        return self.path / "work"

    @property
    def output(self) -> Path:
        return self.path / "output"

    @property
    def tmp(self) -> Path:
        return self.path / "tmp"

    @property
    def checkpoint(self) -> Path:
        return self.path / "checkpoint"

    @property
    def writable(self) -> tuple[Path, ...]:
        return (self.work, self.output, self.tmp, self.checkpoint)

    def free_bytes(self) -> int:
        """Free bytes for this user on the file system."""
        found = os.statvfs(self.path)
        return found.f_bavail * found.f_frsize

    def remove(self) -> None:
        """Remove the folder. A second call does nothing. Raises :class:`UnavailableError` if something remains."""
        if self._lock < 0:
            return
        remove_tree(self.path)
        os.close(self._lock)
        self._lock = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.remove()


def sweep(base: Path) -> list[str]:
    """Remove this user's job folders in ``base`` whose workers have ended. Returns their names."""
    swept = []
    for entry in os.scandir(base):
        match = _NAME.fullmatch(entry.name)
        if match is None or not entry.is_dir(follow_symlinks=False):
            continue
        if entry.stat(follow_symlinks=False).st_uid != os.geteuid():
            continue
        if os.path.exists(f"/proc/{match[1]}") and not _reused(Path(entry.path), match[1]):
            continue  # its worker is still running
        lock = -1
        try:
            lock = os.open(entry.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            remove_tree(Path(entry.path))
            swept.append(entry.name)
        except (OSError, UnavailableError):
            continue  # locked by a worker in another process namespace, or already removed
        finally:
            if lock >= 0:
                os.close(lock)
    return swept


def _reused(path: Path, pid: str) -> bool:
    """Whether process ``pid`` started after the folder was created. It is then not the folder's worker."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        boot = next(line for line in Path("/proc/stat").read_text().splitlines() if line.startswith("btime"))
        began = int(boot.split()[1]) + int(fields[19]) / os.sysconf("SC_CLK_TCK")
        found = path.lstat()
    except (OSError, StopIteration, ValueError, IndexError):
        return False
    return began > found.st_mtime + 2


def remove_tree(top: Path) -> None:
    """Remove a folder that may contain files of a hostile job, with any depth and any modes. Links are not followed.

    Each subfolder is moved up next to its parent before the parent is removed. Therefore neither the depth nor the
    length of paths can cause a failure. Raises :class:`UnavailableError` (``STORAGE``) if something remains.
    """
    try:
        root = _open_folder(str(top), None)
    except FileNotFoundError:
        return
    try:
        counter = 0
        while names := os.listdir(root):
            for name in names:
                try:
                    os.unlink(name, dir_fd=root)
                    continue
                except (IsADirectoryError, PermissionError):
                    pass  # it is a folder: Linux returns EISDIR, POSIX says EPERM
                folder = _open_folder(name, root)
                try:
                    for inner in os.listdir(folder):
                        try:
                            os.unlink(inner, dir_fd=folder)
                        except (IsADirectoryError, PermissionError):
                            os.close(
                                _open_folder(inner, folder)
                            )  # makes it writable, because moving a folder changes its ".."
                            counter += 1
                            os.rename(inner, f".up-{counter}", src_dir_fd=folder, dst_dir_fd=root)
                finally:
                    os.close(folder)
                os.rmdir(name, dir_fd=root)
        os.rmdir(top)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE,
            "the job's plaintext could not be removed",
            actual=f"{error.strerror}: {top.name}",
            next_step=f"Delete the folder {top} yourself.",
        ) from None
    finally:
        os.close(root)


def _open_folder(name: str, parent: int | None) -> int:
    """Open a folder after giving its owner all rights to it. Links are refused."""
    handle = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
    try:
        if stat.S_IMODE(os.fstat(handle).st_mode) & 0o700 != 0o700:
            os.chmod(f"/proc/self/fd/{handle}", 0o700)
        return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    finally:
        os.close(handle)


def measure(*folders: Path, most: int = 10 * MAX_ENTRIES) -> Held:
    """Measure the contents of folders. Links are not followed. Counting stops just above ``most`` entries."""
    size = entries = deepest = 0
    closed = False
    pending = [(str(folder), 1) for folder in folders]
    while pending and entries <= most:
        folder, depth = pending.pop()
        try:
            with os.scandir(folder) as found:
                for entry in found:
                    entries += 1
                    deepest = max(deepest, depth)
                    size += entry.stat(follow_symlinks=False).st_blocks * 512
                    if entries > most:
                        break
                    if depth <= MAX_DEPTH and entry.is_dir(follow_symlinks=False):
                        pending.append((entry.path, depth + 1))
        except PermissionError:
            closed = True
        except OSError:
            continue  # already removed
    return Held(size, entries, deepest, closed)
