"""How full a node's disk is."""

from __future__ import annotations

import shutil
from pathlib import Path


def free_share(folder: Path) -> float:
    """The part of the folder's file system that this process could still fill, from 0 to 1."""
    usage = shutil.disk_usage(folder)
    return usage.free / ((usage.used + usage.free) or 1)
