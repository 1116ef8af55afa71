"""Chooses the files of a job's result. An unusable file is left out, and the others are still delivered.

The job has ended and cannot change its folders any more. Its output comes first, then copies for links, then the files
that it wrote to its working directory. :data:`NOTES` in the result names what was renamed or left out. The summary has
no names, because the coordinator can read it.
"""

from __future__ import annotations

import errno
import hashlib
import os
import posixpath
import re
import stat
from collections import Counter, deque
from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.errors import RefusedError
from keyquorum_core.job.bundle import BLOCK_BYTES, LARGEST_FILE
from keyquorum_core.job.bundle_names import NameSet, split_name
from keyquorum_gpu_worker.sandbox.launcher import OWN_FOLDERS
from keyquorum_gpu_worker.sandbox.limits import setting
from keyquorum_gpu_worker.sandbox.own_root import inside
from keyquorum_gpu_worker.sandbox.scratch import MAX_DEPTH, MAX_ENTRIES, ScratchFolder

NOTES = "keyquorum-notes.txt"
_NOTES_BYTES = 256 << 10
_FREE_HEADER_BYTES = 3 << 20  # the coordinator's store allows a little more than the output limit
_MOST_VISITS = 5 * MAX_ENTRIES
_MOST_LINKS = 40
# A damaged disk gives more errors than EIO: ext4 reports a wrong checksum as EBADMSG.
_CAUSED_BY_JOBS = (errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)
_NO_ROOM = f"left out: over the limit {setting('output_mib')}"
_TOO_MANY = "left out: too many files or levels of folders"


@dataclass(frozen=True, slots=True)
class JobOutputs:
    """``files`` has each name with its path, its size and whether it is executable."""

    files: dict[str, tuple[Path, int, bool]]
    summary: str
    too_large: bool
    """Whether a file of the output folder itself did not fit."""
    disk_failed: bool = False
    """Whether an error of the disk may have hidden a file."""


def collect_outputs(folder: ScratchFolder, most_bytes: int) -> JobOutputs:
    """Raises :class:`OSError` if the notes cannot be written."""
    found = _Collector(folder, most_bytes)
    if not found.counts:
        return JobOutputs(found.files, "", False, found.disk_failed)
    if found.room < _NOTES_BYTES or len(found.files) == MAX_ENTRIES or not found.claim(NOTES):
        found = _Collector(folder, most_bytes - _NOTES_BYTES, reserved=NOTES)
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


class _Collector:
    def __init__(self, folder: ScratchFolder, room: int, reserved: str = "") -> None:
        self.files: dict[str, tuple[Path, int, bool]] = {}
        self.notes: list[str] = []
        self.counts: Counter[str] = Counter()
        self.room = room
        self.disk_failed = False
        self._folder = folder
        self._own = [str(path) for path in folder.writable]
        self._aliases = {f"{OWN_FOLDERS}/{path.name}": str(path) for path in folder.writable}
        self._stored_room = room + _FREE_HEADER_BYTES
        self._names = NameSet()
        self._most_files = MAX_ENTRIES - self.claim(reserved)
        self._visits = 0
        self._links: deque[tuple[str, str, tuple[str, ...]]] = deque()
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

    def _note(self, name: str, what: str, detail: str = "") -> None:
        self.counts[what] += 1
        if len(self.notes) < _NOTES_BYTES // 16:
            self.notes.append(f"{name!r}{detail}: {what}")

    def _visit(self, path: str, name: str, parents: tuple[str, ...], *, only_new: bool) -> None:
        """Add what is at ``path``. ``only_new`` leaves out hidden files, and those that came with the bundle."""
        self._visits += 1
        try:
            found = os.lstat(path)
            if stat.S_ISDIR(found.st_mode):
                self._enter(path, name, parents, only_new)
            elif only_new and self._folder.is_input(found):
                return
            elif stat.S_ISLNK(found.st_mode):
                self._links.append((path, name, parents))
            elif stat.S_ISREG(found.st_mode):
                os.close(os.open(path, os.O_RDONLY | os.O_NOFOLLOW))
                self._add(path, name, found)
            else:
                self._note(name, "left out: a socket or FIFO")
        except OSError as error:
            self.disk_failed |= error.errno not in _CAUSED_BY_JOBS
            self._note(name, "left out: not readable")

    def _enter(self, path: str, name: str, parents: tuple[str, ...], only_new: bool) -> None:
        if path in parents:
            self._note(name, "left out: a link to a folder that contains it")
        elif len(parents) > MAX_DEPTH or self._visits > _MOST_VISITS:
            self._note(name, _TOO_MANY)
        else:
            for entry in sorted(os.listdir(path)):
                # The working directory is also HOME, where libraries keep caches and credentials.
                if not only_new or not (entry.startswith(".") or entry == "__pycache__"):
                    self._visit(f"{path}/{entry}", posixpath.join(name, entry), (*parents, path), only_new=only_new)
                elif entry not in (".cache", ".config", ".nv", "__pycache__"):
                    self._note(f"{name}/{entry}", "left out: hidden in the working directory")

    def _follow_links(self) -> None:
        while self._links:
            path, name, parents = self._links.popleft()
            if self._visits > _MOST_VISITS:
                self._note(name, _TOO_MANY)
            elif target := self._resolve(path):
                self._visit(target, name, parents, only_new=False)
            else:
                self._note(name, "left out: a link to nothing in the job's folders")

    def _resolve(self, link: str) -> str | None:
        """The link's target. This never looks at a path outside the job's folders."""
        here, name = os.path.split(link)
        pending, links = deque([name]), 0
        while pending and links <= _MOST_LINKS:
            self._visits += 1
            here = os.path.normpath(os.path.join(here, pending.popleft()))
            here = self._aliases.get(here, here)
            if inside(here, self._own) and stat.S_ISLNK(self._mode(here)):
                target, links = os.readlink(here), links + 1
                here = "/" if target.startswith("/") else os.path.dirname(here)
                pending.extendleft(reversed(target.split("/")))
        return here if not pending and inside(here, self._own) and self._mode(here) else None

    def _mode(self, path: str) -> int:
        """The type and rights of what is at ``path``, or 0."""
        try:
            return os.lstat(path).st_mode
        except OSError as error:
            self.disk_failed |= error.errno not in _CAUSED_BY_JOBS
            return 0

    def _add(self, path: str, name: str, found: os.stat_result) -> None:
        stored = BLOCK_BYTES + found.st_size + -found.st_size % BLOCK_BYTES
        if found.st_size > self.room or stored > self._stored_room:
            self._note(name, _NO_ROOM)
        elif found.st_size > LARGEST_FILE:
            self._note(name, "left out: a file of 8 GiB or more")
        elif len(self.files) >= self._most_files:
            self._note(name, _TOO_MANY)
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
