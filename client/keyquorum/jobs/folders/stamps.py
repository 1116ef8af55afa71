"""Tells without reading a file whether it is unchanged, but only where the system can promise that."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Final

from keyquorum.jobs.folders.attachments.file import FolderFile

_EXACT: Final = frozenset({"btrfs", "ext4", "f2fs", "xfs", "zfs"})
"""They note every change, by this machine's clock. tmpfs and overlays can hide a mapping; NFS caches file times."""
_TICK_NS: Final = 30_000_000  # the kernel's clock for file times moves every 10 ms at most


def stamp_of(file: FolderFile) -> str:
    """A text that differs whenever the file's bytes do. Empty if there is no such promise."""
    if sys.platform != "linux" or file.origin is None:
        return ""
    import fcntl

    path, offset = file.origin
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as opened:
            age = time.time_ns() - (changed := os.fstat(opened.fileno()).st_ctime_ns)
            if age < 0 or changed % 1_000_000_000 == 0 or _file_system(opened.fileno()) not in _EXACT:
                return ""
            time.sleep(max(0, _TICK_NS - age) / 1e9)  # a change within the same tick would keep the times
            # A program that has the file mapped writes without changing its times. The lease fails while there is one.
            fcntl.fcntl(opened, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would end this process
            fcntl.fcntl(opened, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            found = os.fstat(opened.fileno())
    except OSError:
        return ""
    if found.st_ctime_ns != changed:
        return ""
    return f"{found.st_dev} {found.st_ino} {found.st_size} {found.st_mtime_ns} {changed} {offset} {file.size}"


def _file_system(descriptor: int) -> str:
    words = Path(f"/proc/self/fdinfo/{descriptor}").read_bytes().split()
    mount = words[words.index(b"mnt_id:") + 1] if b"mnt_id:" in words else b""
    lines = Path("/proc/self/mountinfo").read_bytes().splitlines()
    return next((line.partition(b" - ")[2].split()[0].decode() for line in lines if line.split()[0] == mount), "")
