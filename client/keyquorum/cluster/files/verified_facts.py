"""Remembers what was verified before, as empty files in ``<state_dir>/verified``. Deleting them only costs time.

A mark stands for a fact about exact bytes, such as "this roster's custodians signed this certificate". It never says
that something is the newest or still in force: custodians state that for each call.
"""

from __future__ import annotations

import math
import os
import stat
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.transcript import H

_MOST: Final = 20_000
_RULES: Final = b"1"
"""Change this when a verification becomes stricter. Earlier marks then no longer count."""


class VerifiedFact:
    """The mark for the fact that consists of these parts. They must include everything that the verification used."""

    def __init__(self, state_dir: Path, *parts: bytes) -> None:
        self._file = state_dir / "verified" / H("keyquorum/v1/verified", _RULES, *parts).hex()

    def is_set(self, seconds: float = math.inf) -> bool:
        """Whether this user has set it, at most so long ago."""
        try:
            folder, file = self._file.parent.lstat(), self._file.lstat()
        except OSError:
            return False
        # Another user who can write here could mark a forged certificate.
        is_own = sys.platform == "win32" or (folder.st_uid == file.st_uid == os.geteuid() and not folder.st_mode & 0o77)
        return is_own and stat.S_ISDIR(folder.st_mode) and -1 <= time.time() - file.st_mtime <= seconds

    def set(self) -> None:
        """Sets it, unless the folder is read-only."""
        with suppress(OSError):
            self._file.parent.parent.mkdir(mode=0o700, exist_ok=True)
            self._file.parent.mkdir(mode=0o700, exist_ok=True)
            if self._file.name.startswith("00") and len(marks := list(self._file.parent.iterdir())) > _MOST:
                for each in marks:
                    each.unlink(missing_ok=True)
            self._file.touch(mode=0o600)
