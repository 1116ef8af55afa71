"""Lets one of the tasks that share a state folder upload a part, while the others wait to use it.

A turn only saves work. So nothing here fails: without a turn, a task uploads the part itself.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from keyquorum.cluster.files.locking import exclusive
from keyquorum.cluster.progress import WAITING, Progress, ProgressCallback, Stage
from keyquorum_core.errors import StateError, UnavailableError

STALLED_SECONDS: Final = 120.0
"""A task that makes no progress for so long no longer holds up the others."""
_LOOK_SECONDS: Final = 0.1


class UploadTurn:
    """The turn for the part with this name. The system frees it when its process dies."""

    def __init__(self, state_dir: Path, name: str) -> None:
        self._file = state_dir / "uploading" / name
        self._lock_file = self._file.with_name(f"{name}.lock")
        self._held = ExitStack()

    async def take(self, kind: str, progress: ProgressCallback) -> None:
        """Wait for the turn, or until its holder has stalled."""
        last_sign, seen_at = None, time.monotonic()
        while time.monotonic() - seen_at < STALLED_SECONDS:
            try:
                self._held.enter_context(exclusive(self._file, "task"))
            except UnavailableError:  # the folder is read-only
                return
            except StateError:
                if last_sign is None:
                    progress(Progress(Stage.UPLOAD, 0, 0, f"{WAITING} for another task's upload of the {kind}", kind))
            else:
                self._held.callback(self._remove)
                return
            if (sign := self._sign_of_life()) != last_sign:
                last_sign, seen_at = sign, time.monotonic()
            await asyncio.sleep(_LOOK_SECONDS)

    def note_progress(self) -> None:
        with suppress(OSError):
            os.utime(self._lock_file)

    def give_back(self) -> None:
        self._held.close()

    def _sign_of_life(self) -> int:
        try:
            return self._lock_file.stat().st_mtime_ns
        except OSError:
            return 0

    def _remove(self) -> None:
        with suppress(OSError):
            self._lock_file.unlink()
