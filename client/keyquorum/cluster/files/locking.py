"""Reserves a file for one process, with a lock file next to it."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_runtime.disk.atomic import make_folder


@contextmanager
def exclusive(file: Path, who: str) -> Iterator[None]:
    """Reserve ``file`` for this process until the block ends. ``who`` names the kind of process in errors.

    Raises :class:`StateError` (``STATE``) if another process has reserved it, and :class:`UnavailableError`
    (``STORAGE``).
    """
    make_folder(file.parent)
    lock = file.with_name(file.name + ".lock")
    try:
        handle = os.open(lock, os.O_RDWR | os.O_CREAT, 0o644)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{lock} can't be written", actual=error.strerror) from None
    try:
        try:
            _lock(handle)
        except (BlockingIOError, PermissionError):
            raise StateError(
                Reason.STATE, f"another {who} uses {file}", next_step=f"Give each {who} its own state file."
            ) from None
        yield
    finally:
        os.close(handle)


def _lock(handle: int) -> None:
    if sys.platform == "win32":
        import msvcrt

        msvcrt.locking(handle, msvcrt.LK_NBLCK, 1)
    else:
        import fcntl

        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
