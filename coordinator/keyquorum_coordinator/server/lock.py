"""The lock of a coordinator's folder."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from keyquorum_core.errors import Reason, StateError, UnavailableError

_STOP_LOCK = "serve.lock"


def lock_folder(directory: Path, *, shared: bool = False) -> IO[str]:
    """Lock the folder until the returned file is closed. Raises :class:`StateError` (``STATE``) if it is locked."""
    try:
        file = (directory / _STOP_LOCK).open("w+")
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"can't write to {directory}", actual=error.strerror) from None
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError:
        file.close()
        raise StateError(Reason.STATE, f"another coordinator is already using {directory}") from None
    return file


@contextmanager
def lock_new_folder(directory: Path) -> Iterator[None]:
    """As :func:`lock_folder`, but makes a missing folder. It removes that again if nothing was written to it."""
    made = [each for each in (directory, *directory.parents) if not each.exists()]
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with lock_folder(directory):
        try:
            yield
        finally:
            if made and [each.name for each in directory.iterdir()] == [_STOP_LOCK]:
                with suppress(OSError):
                    (directory / _STOP_LOCK).unlink()
                    for each in made:
                        each.rmdir()
