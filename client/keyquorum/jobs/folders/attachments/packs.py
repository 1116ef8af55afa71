"""Puts small files into inner bundles, if a folder has more files than a manifest can name."""

from __future__ import annotations

import io
import posixpath
from collections import Counter
from collections.abc import Sequence
from functools import partial

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum_core.job.attachments import PACKS
from keyquorum_core.job.bundle import BundleLimits, bundle_size, write_bundle
from keyquorum_core.job.manifest import MAX_SUBJECTS

_PACK_BYTES = 16 << 20
_STILL_NAMED = 256
_SUBJECT_BYTES, _ALL_SUBJECTS_BYTES = 99, 756 << 10  # the manifest's JSON for one subject without its name


def too_many(files: Sequence[FolderFile]) -> bool:
    """Whether a manifest cannot name all these files."""
    listed = sum(_SUBJECT_BYTES + len(file.name.encode()) for file in files)
    return len(files) > MAX_SUBJECTS or listed > _ALL_SUBJECTS_BYTES


def pack(files: Sequence[FolderFile]) -> list[FolderFile]:
    """Replace most files by packs. Large files, and those of the smallest folders, stay named in the manifest."""
    neighbours = Counter(posixpath.dirname(file.name) for file in files)
    ordered = sorted(files, key=lambda file: (neighbours[posixpath.dirname(file.name)], file.name))
    out = ordered[:_STILL_NAMED]
    groups: list[list[FolderFile]] = []
    filled = _PACK_BYTES
    for file in ordered[_STILL_NAMED:]:
        if file.size > _PACK_BYTES:
            out.append(file)
            continue
        if filled >= _PACK_BYTES:
            groups.append([])
            filled = 0
        groups[-1].append(file)
        filled += _size([file])
    return out + [FolderFile(f"{PACKS}{n:05}", _size(group), partial(_write, group)) for n, group in enumerate(groups)]


def _size(files: Sequence[FolderFile]) -> int:
    return bundle_size((file.name, file.size) for file in files)


def _write(files: Sequence[FolderFile]) -> io.BytesIO:
    out = io.BytesIO()
    write_bundle(
        [(file.name, file.size, file.open) for file in files],
        out,
        executable={file.name for file in files if file.executable},
        limits=BundleLimits(max_files=len(files)),
    )
    out.seek(0)
    return out
