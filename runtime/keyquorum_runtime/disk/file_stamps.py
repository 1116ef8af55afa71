"""Detects with one ``stat`` call whether a file has changed since it was read."""

from __future__ import annotations

import os
import time
from pathlib import Path

_SETTLED_NS = 1_000_000_000

Stamp = tuple[int, int, int, int]
"""Modification time and change time (nanoseconds), inode and size. They differ between two versions of a file."""


def stamp_of(path: str | Path) -> Stamp:
    """The stamp of the file at ``path`` now. Raises :class:`OSError`."""
    found = os.stat(path)
    return found.st_mtime_ns, found.st_ctime_ns, found.st_ino, found.st_size


def settled(stamp: Stamp) -> Stamp | None:
    """The stamp, or None if the file changed in the last second. File times are coarse: the file could change again and
    keep the same stamp. None never equals a stamp, so the caller reads the file again."""
    return stamp if time.time_ns() - max(stamp[0], stamp[1]) > _SETTLED_NS else None
