"""Mounts and unmounts the file systems through which a job reads a data set from the store.

A worker that may not mount lets a child process do it in a user namespace: ``python -I -m`` with this module. The
result is *detached*. It is only a descriptor, until the job's launcher puts it in place in the job's own namespace.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import stat
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_gpu_worker.sandbox import kernel, namespaces

READ_AHEAD: Final = 8 << 20
"""How many bytes of a mapped file the kernel asks for before a program needs them."""
_KIND: Final = "fuse.keyquorum"
_DEVICE: Final = "/dev/fuse"
_detached: dict[Path, int] = {}


def mount(target: Path, *, folder: bool) -> int:
    """Create ``target`` and mount it. Returns the device on which the requests arrive. Raises :class:`OSError`."""
    device = os.open(_DEVICE, os.O_RDWR | os.O_CLOEXEC)
    try:
        _create(target, folder)
        kernel.mount_read_only(_KIND, str(target), ",".join([*_options(device, folder), "allow_other"]))
    except BaseException:
        os.close(device)
        raise
    # Only root may raise this setting. Otherwise a mapped file comes in pieces of 128 KiB, which is slower.
    with suppress(OSError):
        Path(f"/sys/class/bdi/{kernel.device_of(target)}/read_ahead_kb").write_text(str(READ_AHEAD >> 10))
    return device


def mount_for_job(target: Path, *, folder: bool) -> int:
    """Like :func:`mount`. But unless this process is root, only a job that gets :func:`detached` sees the files."""
    if not os.geteuid():
        return mount(target, folder=folder)
    os.close(os.open(_DEVICE, os.O_RDWR | os.O_CLOEXEC))  # without it, the child is not worth its time
    _create(target, folder)
    here, there = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with here:
        with there:
            command = [sys.executable, "-I", "-m", __name__, "folder" if folder else "file"]
            subprocess.run(command, env={}, stdin=there.fileno(), capture_output=True, check=False)
        why, made, _, _ = socket.recv_fds(here, 1024, 2)
    if len(made) != 2:
        raise OSError(errno.EPERM, why.decode() or "the process that mounts has failed")
    for descriptor in made:
        os.set_inheritable(descriptor, False)
    device, _detached[target] = made
    return device


def detached(targets: Iterable[Path]) -> dict[str, int]:
    """The descriptors of those ``targets`` that a launcher must still put in place."""
    return {str(target): _detached[target] for target in targets if target in _detached}


def works(target: Path) -> bool:
    """Whether this process can mount for a job at ``target``, a new name in a folder that the caller then removes."""
    try:
        os.close(mount_for_job(target, folder=True))
    except OSError:
        return False
    return not os.geteuid() or namespaces.allowed()


def unmount_below(top: Path) -> None:
    """Unmount the data sets in a folder, also those of a worker that was killed."""
    for target in list(_detached):
        if target.is_relative_to(top):
            os.close(_detached.pop(target))
    with suppress(OSError):
        for line in Path("/proc/self/mounts").read_bytes().splitlines():
            _, escaped, kind, *_ = line.split(b" ")
            if kind == _KIND.encode():
                point = os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda found: bytes([int(found[1], 8)]), escaped))
                if Path(point).is_relative_to(os.path.realpath(top)):
                    with suppress(OSError):
                        kernel.unmount(point)


def _create(target: Path, folder: bool) -> None:
    target.mkdir(0o700) if folder else target.touch(0o600, exist_ok=False)


def _options(device: int, folder: bool) -> list[str]:
    mode = stat.S_IFDIR if folder else stat.S_IFREG
    owner = f"user_id={os.geteuid()}", f"group_id={os.getegid()}"
    return [f"fd={device}", f"rootmode={mode:o}", *owner, "default_permissions"]


def _send_detached(parent: socket.socket, folder: bool) -> None:
    try:
        if not namespaces.unshare(kernel.CLONE_NEWNS).entered:
            raise OSError(errno.EPERM, "this worker is not root, and may not create a user namespace")
        device = os.open(_DEVICE, os.O_RDWR)  # the kernel takes only one that was opened in this namespace
        socket.send_fds(parent, [b"."], [device, kernel.mount_detached(_KIND, _options(device, folder))])
    except OSError as error:
        parent.send(str(error.strerror).encode())


if __name__ == "__main__":
    _send_detached(socket.socket(fileno=0), sys.argv[1] == "folder")
