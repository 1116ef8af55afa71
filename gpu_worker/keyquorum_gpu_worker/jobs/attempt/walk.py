"""Visits the files that a job has left. It follows links, but never out of the job's folders."""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Sequence

from keyquorum_core.job.attachments import PROJECT
from keyquorum_gpu_worker.sandbox.launcher import OWN_FOLDERS
from keyquorum_gpu_worker.sandbox.own_root import inside
from keyquorum_gpu_worker.sandbox.scratch import MAX_DEPTH, MAX_ENTRIES, ScratchFolder

TOO_MANY = "left out: too many files or levels of folders"
_MOST_NOTES = 16 << 10
_MOST_VISITS = 5 * MAX_ENTRIES
_MOST_LINKS = 40
# A damaged disk gives more errors than EIO: ext4 reports a wrong checksum as EBADMSG.
_CAUSED_BY_JOBS = (errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)


class FolderWalk(ABC):
    """Passes each regular file to :meth:`_add`, and notes why others are left out. It ignores the real paths in
    ``skipped``."""

    def __init__(self, folder: ScratchFolder, skipped: Sequence[str] = ()) -> None:
        self.notes: list[str] = []
        self.counts: Counter[str] = Counter()
        self.disk_failed = False
        self._folder = folder
        self._skipped = list(skipped)
        self._own = [str(path) for path in folder.writable]
        self._aliases = {f"{OWN_FOLDERS}/{path.name}": str(path) for path in folder.writable}
        self._visits = 0
        self._links: deque[tuple[str, str, tuple[str, ...]]] = deque()

    @abstractmethod
    def _add(self, path: str, name: str, found: os.stat_result) -> None:
        """Take the regular file at the real ``path``, which the job knows as ``name``."""

    def _note(self, name: str, what: str, detail: str = "") -> None:
        self.counts[what] += 1
        if len(self.notes) < _MOST_NOTES:
            self.notes.append(f"{name!r}{detail}: {what}")

    def _visit(self, path: str, name: str, parents: tuple[str, ...], *, only_new: bool) -> None:
        """Add what is at ``path``. ``only_new`` leaves out hidden files, and those that came with the bundle."""
        self._visits += 1
        if inside(path, self._skipped):
            if path not in self._skipped:
                self._note(name, "left out: a link into an output")
            return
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
            self._note(name, TOO_MANY)
        else:
            for entry in sorted(os.listdir(path)):
                # The working directory is also HOME, where libraries keep caches and credentials.
                if not only_new or not (entry.startswith(".") or entry == "__pycache__"):
                    self._visit(f"{path}/{entry}", posixpath.join(name, entry), (*parents, path), only_new=only_new)
                elif entry not in (".cache", ".config", ".nv", "__pycache__", PROJECT.rstrip("/")):
                    self._note(f"{name}/{entry}", "left out: hidden in the working directory")

    def _follow_links(self) -> None:
        while self._links:
            path, name, parents = self._links.popleft()
            if self._visits > _MOST_VISITS:
                self._note(name, TOO_MANY)
            elif target := self.resolve(*os.path.split(path)):
                self._visit(target, name, parents, only_new=False)
            else:
                self._note(name, "left out: a link to nothing in the job's folders")

    def resolve(self, here: str, relative: str) -> str | None:
        """The real path of ``relative`` in the real folder ``here``. This never looks outside the job's folders."""
        pending, links = deque(relative.split("/")), 0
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
