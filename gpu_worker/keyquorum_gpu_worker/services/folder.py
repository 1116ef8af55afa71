"""Creates and erases the folder in memory that holds a service's plaintext."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_gpu_worker.sandbox import fuse, kernel
from keyquorum_gpu_worker.sandbox.scratch import file_system_of, remove_tree
from keyquorum_gpu_worker.services.settings import SOCKET

MEMORY: Final = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
_PRIVATE: Final = "/dev/shm"  # noqa: S108 - a new file system hides it


@dataclass(frozen=True, slots=True)
class ServiceFolder:
    """The agent uses only ``socket`` and names that begin with ``files`` in ``path``."""

    path: Path

    @property
    def files(self) -> Path:
        return self.path / "files"

    @property
    def next_files(self) -> Path:
        """The files of the version that does not run: a newer one until it starts, and then the earlier one."""
        return self.path / "files.next"

    @property
    def packages(self) -> Path:
        """Where packages are installed. They cannot move, because their scripts contain their path."""
        return self.path / "files.packages"

    @property
    def _old_files(self) -> Path:
        return self.path / "files.old"

    @property
    def socket(self) -> Path:
        return self.path / SOCKET

    @staticmethod
    def shared(path: Path) -> ServiceFolder:
        """Lock a folder until this process and its keeper have ended, and erase what an earlier agent left."""
        if (kind := file_system_of(path)) not in ("tmpfs", "ramfs"):
            step = "Set `folder` in agent.toml to a folder on a tmpfs."
            raise RefusedError(Reason.STORAGE, f"{path} is not in memory", actual=kind, next_step=step)
        path.mkdir(parents=True, exist_ok=True)
        lock, step = os.open(path, os.O_RDONLY | os.O_DIRECTORY), "Set another `folder` in agent.toml."
        if os.fstat(lock).st_uid not in (0, os.geteuid()):
            raise RefusedError(Reason.STORAGE, f"{path} belongs to another user", next_step=step)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StateError(Reason.EXISTS, f"another agent uses {path}", next_step=step) from None
        folder = ServiceFolder(path.resolve())
        folder.erase()
        return folder

    @staticmethod
    def private() -> ServiceFolder:
        """A file system that only this process and its children see. The kernel frees it when they have ended."""
        uid, gid = os.geteuid(), os.getegid()
        try:
            kernel.unshare(kernel.CLONE_NEWNS | (kernel.CLONE_NEWUSER if uid else 0))
            if uid:
                for name, text in ("setgroups", "deny"), ("uid_map", f"{uid} {uid} 1"), ("gid_map", f"{gid} {gid} 1"):
                    Path("/proc/self", name).write_text(text)
            kernel.make_mounts_private()
            kernel.mount_tmpfs(_PRIVATE, mode=0o700, size=MEMORY)
        except OSError as error:
            raise RefusedError(
                Reason.SANDBOX,
                "the agent may not create the namespaces that confine a command",
                actual=error.strerror,
                next_step="Give it CAP_SYS_ADMIN, or allow user namespaces. In a container, use `agent run`.",
            ) from None
        return ServiceFolder(Path(_PRIVATE))

    def erase_files(self) -> None:
        """Erase the present version's files before ``next_files`` is complete."""
        _erase(self.files)

    def erase_next_files(self) -> None:
        _erase(self.next_files)

    def swap(self) -> None:
        """Exchange ``next_files`` with ``files``, which may be missing."""
        with suppress(FileNotFoundError):
            self.files.rename(self._old_files)
        self.next_files.rename(self.files)
        with suppress(FileNotFoundError):
            self._old_files.rename(self.next_files)

    def erase(self) -> None:
        """Remove everything."""
        self.socket.unlink(missing_ok=True)
        for each in (self.next_files, self.files, self._old_files, self.packages):
            _erase(each)


def _erase(top: Path) -> None:
    """Files are emptied first, so that open descriptors and mappings lose them too."""
    if not os.path.lexists(top):
        return
    fuse.unmount_below(top)
    for _, _, names, parent in os.fwalk(top):
        for name in names:
            with suppress(OSError):
                handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
                try:
                    os.chmod(f"/proc/self/fd/{handle}", 0o600)
                    os.truncate(f"/proc/self/fd/{handle}", 0)
                finally:
                    os.close(handle)
    remove_tree(top)
