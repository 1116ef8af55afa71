"""Puts a job into its own Linux namespaces, if the kernel allows it, so that it sees only its own part of the machine.

Root can create the namespaces directly. Other users create them inside a user namespace. Many containers allow neither.
The job is then confined only by seccomp and by Landlock or another user, and the caller decides whether that is enough.

In its namespaces, the job has only a loopback interface of its own, and on several machines the tunnel to its other
ranks. It cannot see or signal other processes. If its first process ends, all of its processes end.
:mod:`~keyquorum_gpu_worker.sandbox.own_root` arranges its files.
"""

from __future__ import annotations

import fcntl
import os
import socket
import stat
import struct
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.sandbox.own_root import PRIVATE

HOST_NAME = "job"
_SIOCSIFFLAGS, _SIOCSIFADDR, _IFF_UP = 0x8914, 0x8916, 1
_INODE_BYTES = 1024
FLAGS = kernel.CLONE_NEWNS | kernel.CLONE_NEWNET | kernel.CLONE_NEWPID | kernel.CLONE_NEWIPC | kernel.CLONE_NEWUTS
_usable = False


@dataclass(frozen=True, slots=True)
class Namespaces:
    """The result of :func:`enter`, which creates all namespaces or none."""

    entered: bool
    """Whether the namespaces exist. The next child process is then the first one in its process namespace."""
    within_user_namespace: bool


def enter() -> Namespaces:
    """Move this process into new namespaces. If the kernel does not allow it, nothing changes and this returns
    normally.

    Raises :class:`OSError` if it fails in the middle. The job must then not run.
    """
    if not usable():
        return Namespaces(False, False)
    made = unshare(FLAGS)
    if made.entered:
        socket.sethostname(HOST_NAME)
    return made


def usable() -> bool:
    """Let a child try namespaces, unless one has succeeded before. Call this only in a process without threads."""
    global _usable
    if _usable:
        return True
    # AppArmor, in Docker and in Ubuntu 24.04, lets a process create namespaces but not use them.
    child = os.fork()
    if child == 0:
        try:
            if unshare(kernel.CLONE_NEWNS).entered:
                kernel.make_mounts_private()
                kernel.mount_tmpfs("/dev", mode=0o755, size=4096)
                kernel.move_root("/dev")
                os._exit(0)
        finally:
            os._exit(1)
    _usable = os.waitpid(child, 0)[1] == 0
    return _usable


def enter_with_network(user: int | None, network: int, host_name: str) -> Namespaces:
    """Like :func:`enter`, but the network namespace exists already, and perhaps the user namespace that owns it. This
    closes both descriptors. Raises :class:`OSError`."""
    if user is not None:
        kernel.enter_namespace(user, kernel.CLONE_NEWUSER)
        os.close(user)
    kernel.enter_namespace(network, kernel.CLONE_NEWNET)
    os.close(network)
    kernel.unshare(FLAGS & ~kernel.CLONE_NEWNET)
    socket.sethostname(host_name)
    return Namespaces(True, user is not None)


def unshare(flags: int) -> Namespaces:
    """Create these namespaces, inside a new user namespace if only that permits it."""
    uid, gid = os.geteuid(), os.getegid()
    within_user_namespace = False
    try:
        kernel.unshare(flags)
    except OSError:
        if uid == 0:
            return Namespaces(False, False)
        try:
            kernel.unshare(flags | kernel.CLONE_NEWUSER)
        except OSError:
            return Namespaces(False, False)
        within_user_namespace = True
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
        Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    return Namespaces(True, within_user_namespace)


def start_loopback() -> bool:
    """Switch on the loopback interface of the new network namespace. Returns False without CAP_NET_ADMIN."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        try:
            fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
            # With AI_ADDRCONFIG, glibc resolves nothing to IPv4 while 127.0.0.1 is the only address.
            second = struct.pack("16sH2x4s16x", b"lo:1", socket.AF_INET, socket.inet_aton("127.0.0.2"))
            fcntl.ioctl(control, _SIOCSIFADDR, second)
        except PermissionError:
            return False
    return True


def private_bytes_used(pids: Iterable[int]) -> dict[int, int]:
    """Memory that the files in the job's private file systems use now, by device. It is empty without namespaces.

    This memory belongs to no process, so it must be counted separately. Each inode counts as 1 KiB.
    """
    for pid in pids:
        try:
            found = {path: os.stat(f"/proc/{pid}/root{path}").st_dev for path in PRIVATE}
            return {
                device: _held_by(os.statvfs(f"/proc/{pid}/root{path}"))
                for path, device in found.items()
                if device != _device_of(path)
            }
        except OSError:
            continue  # the process has ended, or has not mounted its file systems yet
    return {}


def _held_by(found: os.statvfs_result) -> int:
    return (found.f_blocks - found.f_bfree) * found.f_frsize + (found.f_files - found.f_ffree) * _INODE_BYTES


def _device_of(path: str) -> int:
    """The device of the worker's own file system at ``path``, or -1 if there is none."""
    try:
        return os.stat(path).st_dev
    except OSError:
        return -1


@cache
def allowed() -> bool:
    """Whether this process may create namespaces. A child process tries it, because it cannot be undone."""
    attempt = "from keyquorum_gpu_worker.sandbox import namespaces; raise SystemExit(not namespaces.enter().entered)"
    tried = subprocess.run([sys.executable, "-I", "-c", attempt], env={}, capture_output=True, check=False)
    return tried.returncode == 0


def closed_ancestors(paths: Sequence[str]) -> list[str]:
    """Parent folders of ``paths`` that the job's user may not enter. A root of its own replaces them."""
    out = []
    is_closed: dict[Path, bool] = {}  # most paths share their parents
    for path in paths:
        for ancestor in reversed(Path(path).parents):
            if ancestor not in is_closed:
                is_closed[ancestor] = ancestor.exists() and not os.stat(ancestor).st_mode & stat.S_IXOTH
            if is_closed[ancestor]:
                out.append(str(ancestor))
                break
    return out
