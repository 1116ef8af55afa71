"""Puts a job into its own Linux namespaces, if the kernel allows it, so that it sees only its own part of the machine.

Root can create the namespaces directly. Other users create them inside a user namespace. Many containers allow neither.
The job is then confined only by seccomp and by Landlock or another user, and the caller decides whether that is enough.

In its namespaces, the job has no network interface and cannot see or signal other processes. If its first process ends,
all of its processes end. All file systems are read-only except for the job's folders. Folders that usually contain data
of people and services (:data:`_COVERED`) appear empty.
"""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from keyquorum_gpu_worker.jail import kernel
from keyquorum_gpu_worker.jail.own_root import outermost, replace_root

__all__ = ["PRIVATE", "Namespaces", "allowed", "closed_ancestors", "enter", "private_bytes_used"]

PRIVATE = ("/tmp", "/dev/shm")  # noqa: S108 - the job gets its own empty, limited file systems there
_COVERED = ("/root", "/home", "/run", "/var/tmp", "/mnt", "/media", "/srv")  # noqa: S108

_INODE_BYTES = 1024
FLAGS = kernel.CLONE_NEWNS | kernel.CLONE_NEWNET | kernel.CLONE_NEWPID | kernel.CLONE_NEWIPC | kernel.CLONE_NEWUTS


@dataclass(frozen=True, slots=True)
class Namespaces:
    """The result of :func:`enter`, which creates all namespaces or none."""

    entered: bool
    """Whether the namespaces exist. The next child process is then the first one in its process namespace."""
    within_user_namespace: bool


def enter(
    readable: Sequence[str], writable: Sequence[str], *, private_bytes: int, own_root: bool = False
) -> Namespaces:
    """Move this process into new namespaces. If the kernel does not allow it, nothing changes and this returns
    normally. With ``own_root``, only the given paths exist there.

    Raises :class:`OSError` if it fails in the middle. The job must then not run.
    """
    uid, gid = os.geteuid(), os.getegid()
    within_user_namespace = False
    try:
        kernel.unshare(FLAGS)
    except OSError:
        if uid == 0:
            return Namespaces(False, False)
        try:
            kernel.unshare(FLAGS | kernel.CLONE_NEWUSER)
        except OSError:
            return Namespaces(False, False)
        within_user_namespace = True
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
        Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    if own_root:
        replace_root(readable, writable, PRIVATE, private_bytes)
    else:
        _arrange_mounts(readable, writable, private_bytes)
    return Namespaces(True, within_user_namespace)


def private_bytes_used(pids: Iterable[int]) -> int:
    """Memory that the files in the job's private file systems use now. It is 0 without namespaces.

    This memory belongs to no process, so it must be counted separately. Each inode counts as 1 KiB.
    """
    for pid in pids:
        try:
            found = {path: os.stat(f"/proc/{pid}/root{path}").st_dev for path in PRIVATE}
            return sum(
                _held_by(os.statvfs(f"/proc/{pid}/root{path}"))
                for path, device in found.items()
                if device != _device_of(path)
            )
        except OSError:
            continue  # the process has ended, or has not mounted its file systems yet
    return 0


def _held_by(found: os.statvfs_result) -> int:
    return (found.f_blocks - found.f_bfree) * found.f_frsize + (found.f_files - found.f_ffree) * _INODE_BYTES


def _device_of(path: str) -> int:
    """The device of the worker's own file system at ``path``, or -1 if there is none."""
    try:
        return os.stat(path).st_dev
    except OSError:
        return -1


def allowed() -> bool:
    """Whether this process may create namespaces. A child process tries it, because it cannot be undone."""
    attempt = "from keyquorum_gpu_worker.jail import kernel, namespaces; kernel.unshare(namespaces.FLAGS)"
    tried = subprocess.run([sys.executable, "-I", "-c", attempt], capture_output=True, timeout=30, check=False)
    return tried.returncode == 0


def _arrange_mounts(readable: Sequence[str], writable: Sequence[str], private_bytes: int) -> None:
    kernel.make_mounts_private()
    shown = [*outermost(readable), *writable]
    descriptors = {path: os.open(path, os.O_PATH | os.O_CLOEXEC) for path in shown}
    covers = [path for path in (*PRIVATE, *_COVERED, *closed_ancestors(shown)) if _is_plain_folder(path)]
    covers = outermost(covers)
    for path in covers:
        private = path in PRIVATE
        kernel.mount_tmpfs(path, mode=0o1777 if private else 0o755, size=private_bytes if private else 1 << 20)
    for path, descriptor in descriptors.items():
        if _inside_any(path, covers):
            if stat.S_ISDIR(os.fstat(descriptor).st_mode):
                os.makedirs(path, mode=0o755, exist_ok=True)
            else:
                os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
                os.close(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC, 0o644))
        if _inside_any(path, covers) or path in writable:
            kernel.bind_mount(descriptor, path)
        os.close(descriptor)
    kernel.set_read_only("/", True, recursive=True)
    for path in (*writable, *(path for path in covers if path in PRIVATE)):
        kernel.set_read_only(path, False, recursive=False)


def _inside_any(path: str, folders: Sequence[str]) -> bool:
    return any(path == folder or path.startswith(folder.rstrip("/") + "/") for folder in folders)


def _is_plain_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def closed_ancestors(paths: Sequence[str]) -> list[str]:
    """Parent folders of ``paths`` that the job's user may not enter. A new file system on top makes them accessible."""
    out = []
    for path in paths:
        for ancestor in reversed(Path(path).parents):
            if ancestor.exists() and not os.stat(ancestor).st_mode & stat.S_IXOTH:
                out.append(str(ancestor))
                break
    return out
