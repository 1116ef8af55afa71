"""Keeps installed packages and images between jobs, for :data:`KEPT_SECONDS` seconds.

An entry is a job folder that was closed and renamed to ``NAME.WORKER.ID-DIGEST``, with the manifest's ``software_id``
and ``software_digest``. It gets its original name again when a job takes it, because installed scripts contain their
path. Renaming is atomic, so all processes of a worker can share the shelf.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
import threading
import time
from pathlib import Path

from keyquorum_core.errors import UnavailableError
from keyquorum_gpu_worker.sandbox.memory import lacks_memory
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder

KEPT_SECONDS = 15 * 60
_MOST_KEPT = 8


class Shelf:
    """The entries of one worker in the scratch folder ``base``. ``worker`` is any text that only this worker has."""

    def __init__(self, base: Path, worker: str) -> None:
        self._base = base.resolve()
        self._worker = hashlib.sha256(os.fsencode(worker)).hexdigest()[:16]
        self._tending: threading.Event | None = None

    def tend(self, seconds: float = KEPT_SECONDS) -> None:
        """Make this process remove old entries, also those of killed workers, and its own at :meth:`close`."""
        closed = self._tending = threading.Event()

        def remove_old() -> None:
            while not closed.is_set():
                for since, path in self._entries("*"):
                    if abs(time.time() - since) > seconds or lacks_memory(self._base, 0):
                        self._drop(path)
                closed.wait(seconds / 60)

        threading.Thread(target=remove_old, daemon=True).start()

    def close(self) -> None:
        if self._tending is not None:
            self._tending.set()
            self.clear()

    def clear(self) -> None:
        """Remove all entries of this worker."""
        for _, path in self._entries(self._worker):
            self._drop(path)

    def names(self) -> list[str]:
        """The ``software_id`` of each entry. The digest stays here, because it would confirm a guess of the wheels."""
        return [path.suffix[1:].partition("-")[0] for _, path in self._entries(self._worker)]

    def take(self, digest: str, user: int | None) -> ScratchFolder | None:
        for _, path in self._entries(self._worker):
            if path.suffix.partition("-")[2] == digest and (folder := ScratchFolder.resume(path, user)):
                return folder
        return None

    def put(self, name: str, digest: str, folder: ScratchFolder) -> None:
        folder.put_aside(f"{self._worker}.{name}-{digest}")

    def make_room(self, needed: int) -> None:
        """Remove the oldest entries until ``needed`` bytes and half of the scratch space are free."""
        entries = self._entries(self._worker)
        for number, (_, path) in enumerate(entries):
            space = shutil.disk_usage(self._base)
            if (
                len(entries) - number >= _MOST_KEPT
                or space.free < max(needed, space.total // 2)
                or lacks_memory(self._base, needed)
            ):
                self._drop(path)

    def _entries(self, worker: str) -> list[tuple[float, Path]]:
        """Each entry with the time of its last use, oldest first."""
        out = []
        for path in self._base.glob(f"keyquorum-job-*.{worker}.*"):
            with contextlib.suppress(FileNotFoundError):
                found = path.lstat()
                if stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid():
                    out.append((found.st_ctime, path))
        return sorted(out)

    def _drop(self, path: Path) -> None:
        if folder := ScratchFolder.resume(path, None):
            with contextlib.suppress(UnavailableError):  # the next sweep tries again
                folder.remove()
