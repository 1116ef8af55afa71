"""Chooses the files of a job's result. An unusable file is left out, and the others are still delivered.

The job has ended and cannot change its folders any more. Its output comes first, then copies for links, then the files
that it wrote to its working directory. :data:`NOTES` in the result names what was renamed or left out. The summary has
no names, because the coordinator can read it.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.errors import RefusedError
from keyquorum_core.job.bundle import BLOCK_BYTES, LARGEST_FILE
from keyquorum_core.job.bundle_names import NameSet, split_name
from keyquorum_gpu_worker.jobs.attempt.walk import TOO_MANY, FolderWalk
from keyquorum_gpu_worker.sandbox.limits import setting
from keyquorum_gpu_worker.sandbox.scratch import MAX_ENTRIES, ScratchFolder

NOTES = "keyquorum-notes.txt"
_NOTES_BYTES = 256 << 10
_FREE_HEADER_BYTES = 3 << 20  # the coordinator's store allows a little more than the output limit
_NO_ROOM = f"left out: over the limit {setting('output_mib')}"


@dataclass(frozen=True, slots=True)
class JobOutputs:
    """``files`` has each name with its path, its size and whether it is executable."""

    files: dict[str, tuple[Path, int, bool]]
    summary: str
    too_large: bool
    """Whether a file of the output folder itself did not fit."""
    disk_failed: bool = False
    """Whether an error of the disk may have hidden a file."""


def collect_outputs(folder: ScratchFolder, most_bytes: int, skipped: Sequence[str] = ()) -> JobOutputs:
    """``skipped`` has the real paths of what became data sets.

    Raises :class:`OSError` if the notes cannot be written."""
    found = _Collector(folder, most_bytes, skipped)
    if not found.counts:
        return JobOutputs(found.files, "", False, found.disk_failed)
    if found.room < _NOTES_BYTES or len(found.files) == MAX_ENTRIES or not found.claim(NOTES):
        found = _Collector(folder, most_bytes - _NOTES_BYTES, skipped, reserved=NOTES)
    summary = "; ".join(f"{count} {what}" for what, count in found.counts.items())
    text = "\n".join([summary, "", *found.notes, ""]).encode()
    if len(text) > _NOTES_BYTES:
        text = text[: _NOTES_BYTES - 64].rpartition(b"\n")[0] + b"\n[the list is cut here]\n"
    path = folder.path / NOTES
    path.write_bytes(text)
    files = {**found.files, NOTES: (path, len(text), False)}
    return JobOutputs(
        files, f"outputs: {summary}. {NOTES} in the result has the names", found.too_large, found.disk_failed
    )


class _Collector(FolderWalk):
    def __init__(self, folder: ScratchFolder, room: int, skipped: Sequence[str], reserved: str = "") -> None:
        super().__init__(folder, skipped)
        self.files: dict[str, tuple[Path, int, bool]] = {}
        self.room = room
        self._stored_room = room + _FREE_HEADER_BYTES
        self._names = NameSet()
        self._most_files = MAX_ENTRIES - self.claim(reserved)
        self._visit(str(folder.output), "", (), only_new=False)
        self.too_large = _NO_ROOM in self.counts
        self._follow_links()
        self._visit(str(folder.work), "workdir", (), only_new=True)
        self._follow_links()

    def claim(self, name: str) -> bool:
        """Reserve a name, if a bundle can contain it next to the others."""
        try:
            split_name(name)
            self._names.add(name)
        except RefusedError:
            return False
        return True

    def _add(self, path: str, name: str, found: os.stat_result) -> None:
        stored = BLOCK_BYTES + found.st_size + -found.st_size % BLOCK_BYTES
        if found.st_size > self.room or stored > self._stored_room:
            self._note(name, _NO_ROOM)
        elif found.st_size > LARGEST_FILE:
            self._note(name, "left out: a file of 8 GiB or more")
        elif len(self.files) >= self._most_files:
            self._note(name, TOO_MANY)
        elif usable := name if self.claim(name) else self._rename(name):
            self.files[usable] = (Path(path), found.st_size, bool(found.st_mode & 0o100))
            self.room -= found.st_size
            self._stored_room -= stored

    def _rename(self, name: str) -> str:
        folder, base = posixpath.split(name)
        stem, suffix = posixpath.splitext(re.sub(r"[^A-Za-z0-9._-]", "_", base))
        short = f"{stem[:64]}~{hashlib.sha256(os.fsencode(name)).hexdigest()[:8]}{suffix[:16]}"
        for candidate in (posixpath.join(folder, short), f"renamed/{short}", short):
            if self.claim(candidate):
                self._note(name, "renamed: too long, or not valid and unique on every system", f" is {candidate!r}")
                return candidate
        self._note(name, "left out: no free name")
        return ""
