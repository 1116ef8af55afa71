"""Mounts and unmounts the file systems through which a job reads a data set from the store."""

from __future__ import annotations

import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_gpu_worker.jail import kernel

__all__ = ["READ_AHEAD", "mount", "unmount_below", "works"]

_KIND: Final = "fuse.keyquorum"
READ_AHEAD: Final = 8 << 20
"""How many bytes of a mapped file the kernel asks for before a program needs them."""


def mount(target: Path, *, folder: bool) -> int:
    """Create ``target`` and mount it. Returns the device on which the requests arrive. Raises :class:`OSError`."""
    device = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    try:
        target.mkdir(0o700) if folder else target.touch(0o600, exist_ok=False)
        mode = stat.S_IFDIR if folder else stat.S_IFREG
        options = f"fd={device},rootmode={mode:o},user_id={os.geteuid()},group_id={os.getegid()}"
        kernel.mount_read_only(_KIND, str(target), f"{options},allow_other,default_permissions")
    except BaseException:
        os.close(device)
        raise
    _read_far_ahead(target)
    return device


def _read_far_ahead(target: Path) -> None:
    """Only root may raise this setting. Otherwise a mapped file comes in pieces of 128 KiB, which is slower."""
    with suppress(OSError):
        device = kernel.device_of(target)
        Path(f"/sys/class/bdi/{device}/read_ahead_kb").write_text(str(READ_AHEAD >> 10))


def works(target: Path) -> bool:
    """Whether this process can mount at ``target``, a new name in a folder that the caller then removes."""
    if os.geteuid():
        return False
    try:
        os.close(mount(target, folder=True))
    except OSError:
        return False
    return True


def unmount_below(top: Path) -> None:
    """Unmount the data sets in a folder, also those of a worker that was killed."""
    with suppress(OSError):
        for line in Path("/proc/self/mounts").read_bytes().splitlines():
            _, escaped, kind, *_ = line.split(b" ")
            if kind == _KIND.encode():
                point = os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda found: bytes([int(found[1], 8)]), escaped))
                if Path(point).is_relative_to(os.path.realpath(top)):
                    with suppress(OSError):
                        kernel.unmount(point)
