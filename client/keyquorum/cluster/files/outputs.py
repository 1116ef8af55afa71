"""Writes new files that appear only when all of them are complete. Existing files are never replaced.

Each file is written under a temporary name in the same folder, synced to the disk, and then linked to its real name.
The files appear in the order of their creation. So if the last one exists, the others exist, too.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import BufferedRandom
from pathlib import Path

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_runtime.disk.atomic import StagedFile, publish


class PendingFiles:
    """Files that are being written. :meth:`publish` gives them their real names."""

    def __init__(self) -> None:
        self._staged: list[StagedFile] = []

    def create(self, path: Path) -> BufferedRandom:
        """Open a new file for ``path``, for reading and writing.

        Raises :class:`StateError` (``EXISTS``) if ``path`` exists, and :class:`UnavailableError` (``STORAGE``).
        """
        if os.path.lexists(path):
            raise _exists(path)
        try:
            staged = StagedFile(path)
        except OSError as error:
            raise _unwritable(path, error) from None
        self._staged.append(staged)
        return staged.file

    def publish(self) -> None:
        """Sync and close all files, then link each to its real name, in the order of their creation."""
        for staged in self._staged:
            try:
                staged.finish()
            except OSError as error:
                raise _unwritable(staged.path, error) from None
        for staged in self._staged:
            try:
                publish(staged.temporary, staged.path, move="link")
            except FileExistsError:
                raise _exists(staged.path) from None
            except OSError as error:
                raise _unwritable(staged.path, error) from None

    def discard(self) -> None:
        """Close the files and remove their temporary names."""
        for staged in self._staged:
            staged.discard()
        self._staged.clear()


@contextmanager
def outputs() -> Iterator[PendingFiles]:
    """Files that are deleted at the end of the block unless they were published."""
    made = PendingFiles()
    try:
        yield made
    finally:
        made.discard()


def _exists(path: Path) -> StateError:
    return StateError(
        Reason.EXISTS, f"{path} already exists", expected="a new file", next_step="Move or rename it first."
    )


def _unwritable(path: Path, error: OSError) -> UnavailableError:
    return UnavailableError(Reason.STORAGE, f"{path} can't be written", actual=error.strerror)
