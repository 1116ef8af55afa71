"""Writes small files atomically: readers see either the old file or the new one, also after a crash."""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from pathlib import Path

from keyquorum_core.encoding.streams import write_all
from keyquorum_core.errors import Reason, StateError, UnavailableError

__all__ = ["make_folder", "replace_file", "sync_file", "write_new"]


def replace_file(path: Path, data: bytes, *, mode: int = 0o644, durable: bool = True) -> None:
    """Write or replace ``path``. Without ``durable``, a power failure can leave it empty or incomplete.

    Raises :class:`UnavailableError` (``STORAGE``) and then leaves the old file unchanged.
    """
    try:
        temporary = _written(path, data, mode, durable=durable)
        try:
            os.replace(temporary, path)
        except BaseException:
            _remove(temporary)
            raise
        if durable:
            sync_file(path.parent)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} could not be written", actual=error.strerror) from None


def write_new(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Write a new file, so that it survives a power failure.

    Raises :class:`StateError` (``EXISTS``) if the file exists, and :class:`UnavailableError` (``STORAGE``) if it cannot
    be written. In both cases, nothing has changed.
    """
    try:
        temporary = _written(path, data, mode, durable=True)
        try:
            os.link(temporary, path)  # unlike a rename, this fails if the name exists
        finally:
            _remove(temporary)
        sync_file(path.parent)
    except FileExistsError:
        raise StateError(
            Reason.EXISTS,
            f"{path} already exists; it was not changed",
            next_step="Move it away, or choose another name.",
        ) from None
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} could not be written", actual=error.strerror) from None


def sync_file(path: Path) -> None:
    """Wait until a file or folder is stored on the disk. Raises :class:`OSError`."""
    flags = os.O_RDONLY
    if sys.platform == "win32":  # it syncs no folders, and only files that are open for writing
        if path.is_dir():
            return
        flags = os.O_RDWR
    handle = os.open(path, flags)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def make_folder(path: Path) -> None:
    """Create a folder and its parents. Raises :class:`UnavailableError` (``STORAGE``)."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} could not be created", actual=error.strerror) from None


def _written(path: Path, data: bytes, mode: int, *, durable: bool) -> str:
    """Write the data to a temporary file in the folder of ``path``. Returns its name."""
    handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        # Without a buffer, closing the file does not write any data, which could fail on a full disk.
        with os.fdopen(handle, "wb", buffering=0) as file:
            write_all(file, memoryview(data))
            if sys.platform != "win32":  # there, a file has the permissions of its folder
                os.fchmod(handle, mode)
            if durable:
                os.fsync(handle)
    except BaseException:
        _remove(temporary)
        raise
    return temporary


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
