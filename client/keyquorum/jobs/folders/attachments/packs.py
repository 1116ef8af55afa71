"""Puts small files into inner bundles, if a folder has more files than a manifest can name."""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Sequence
from functools import partial

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum_core.job.attachments import PACKS
from keyquorum_core.job.bundle import bundle_size, entry_size, frames, size_changed
from keyquorum_core.job.manifest import MAX_SUBJECTS

_PACK_BYTES = 16 << 20
_STILL_NAMED = 256
_EMPTY_BUNDLE = bundle_size(())  # counted for each file; another division into packs would change their digests
_SUBJECT_BYTES, _ALL_SUBJECTS_BYTES = 99, 756 << 10  # the manifest's JSON for one subject without its name


def too_many(files: Sequence[FolderFile]) -> bool:
    """Whether a manifest cannot name all these files."""
    if len(files) > MAX_SUBJECTS:
        return True
    return sum(_SUBJECT_BYTES + len(file.name.encode()) for file in files) > _ALL_SUBJECTS_BYTES


def pack(files: Sequence[FolderFile]) -> list[FolderFile]:
    """Replace most files by packs. Large files, and those of the smallest folders, stay named in the manifest.

    The files must have passed :func:`keyquorum.jobs.folders.folder.check_bundle`."""
    neighbours = Counter(_folder_of(file) for file in files)
    ordered = sorted(files, key=lambda file: (neighbours[_folder_of(file)], file.name))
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
        filled += entry_size(file.size) + _EMPTY_BUNDLE
    return out + [FolderFile(f"{PACKS}{n:05}", _size(group), partial(_write, group)) for n, group in enumerate(groups)]


def _folder_of(file: FolderFile) -> str:
    return file.name.rpartition("/")[0]


def _size(files: Sequence[FolderFile]) -> int:
    return bundle_size((file.name, file.size) for file in files)


def _write(files: Sequence[FolderFile]) -> io.BytesIO:
    """Unlike ``write_bundle``, this computes no digest of each file, because the manifest names only the pack's."""
    by_name = {file.name: file for file in files}
    pieces = []
    for frame, name in frames((file.name, file.size, file.executable) for file in files):
        pieces.append(frame)
        if name:
            pieces.append(_content(by_name[name]))
    return io.BytesIO(b"".join(pieces))


def _content(file: FolderFile) -> bytes:
    """Asks for one byte too many, to notice a file that has grown."""
    content = b""
    with file.open() as opened:
        while len(content) <= file.size and (piece := opened.read(file.size + 1 - len(content))):
            content += piece
    if len(content) != file.size:
        raise size_changed(file.name, file.size, len(content))
    return content
