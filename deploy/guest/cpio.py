"""Writes an initial file system: cpio's "newc" format, without dates and owners.

Linux unpacks several such archives in a row (Documentation/driver-api/early-userspace/buffer-format.rst).
"""

from __future__ import annotations

import stat
from collections.abc import Collection, Mapping
from pathlib import PurePosixPath


def archive(files: Mapping[str, bytes], programs: Collection[str] = ()) -> bytes:
    """The files, by their relative paths, with their folders. Those in ``programs`` are executable."""
    folders = {str(folder) for name in files for folder in PurePosixPath(name).parents[:-1]}
    entries = [(name, stat.S_IFDIR | 0o755, b"") for name in sorted(folders)]
    entries += [(name, stat.S_IFREG | (0o755 if name in programs else 0o644), files[name]) for name in sorted(files)]
    parts = []
    for inode, (name, mode, data) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
        path = name.encode() + b"\0"
        fields = (inode, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(path), 0)
        header = b"070701" + b"".join(b"%08x" % each for each in fields) + path
        parts += [header, bytes(-len(header) % 4), data, bytes(-len(data) % 4)]
    return b"".join(parts)
