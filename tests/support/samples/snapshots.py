"""Snapshots: folders that take seconds to build, and that many tests copy.

A snapshot has real times in it. So a process builds it again after a few minutes, unless its age does not matter.
"""

import atexit
import shutil
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

_MOST_SECONDS = 300


@dataclass
class Snapshot:
    """``value`` is what the builder has noted beside the files. Until it has finished, that is ``None``."""

    folder: Path
    value: object = None
    begun_at: float = field(default_factory=time.monotonic)

    @property
    def is_built(self):
        return self.value is not None

    def copy_to(self, folder):
        return shutil.copytree(self.folder, folder, dirs_exist_ok=True)


_snapshots = {}


def snapshot(*key, may_age=False):
    """This process's snapshot for ``key``. If it is not built, its folder is empty, and the caller builds it."""
    known = _snapshots.get(key)
    if known is None or not known.is_built or (not may_age and time.monotonic() - known.begun_at > _MOST_SECONDS):
        known = _snapshots[key] = Snapshot(Path(tempfile.mkdtemp(prefix="keyquorum-snapshot-")))
        atexit.register(shutil.rmtree, known.folder, ignore_errors=True)
    return known


def built_once(build):
    """Turns ``build(folder)`` into a function that returns that folder. Tests must not change it."""

    def folder():
        saved = snapshot(build)
        if not saved.is_built:
            build(saved.folder)
            saved.value = True
        return saved.folder

    return folder
