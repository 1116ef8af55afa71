"""A file for a job's bundle. Its bytes come from a disk, from an archive or from memory."""

from __future__ import annotations

import io
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import BinaryIO


@dataclass(frozen=True, slots=True)
class FolderFile:
    """``name`` is a relative POSIX path. Each call of ``open`` gives the same ``size`` bytes from their start."""

    name: str
    size: int
    open: Callable[[], BinaryIO] = field(repr=False)
    executable: bool = False
    origin: tuple[str, int] | None = field(default=None, compare=False, repr=False)
    """The file on disk that the bytes come from, and their position in its content."""
    in_registry: tuple[str, str, str] | None = field(default=None, compare=False, repr=False)
    """For a layer of a public image: its registry, its repository and its digest. ``open`` downloads it."""
    hosts: frozenset[str] = field(default=frozenset(), compare=False, repr=False)
    """For a downloaded wheel: the hosts of the indexes on which pip has found it, or which its lock names."""

    @staticmethod
    def of(name: str, data: bytes) -> FolderFile:
        return FolderFile(name, len(data), lambda: io.BytesIO(data))
