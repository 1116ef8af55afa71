"""Writes files atomically: readers see either the old file or the new one, also after a crash.

The data is first *staged*: written under a temporary name and synced to the disk. It is then *published*: it gets its
real name, and the folder is synced.

- :func:`replace_file` and :func:`write_new` do both steps for data in memory. They raise keyquorum's errors.
- :func:`atomic_file` does both steps for data that is written in pieces.
- :class:`StagedFile`, :func:`write_staged` and :func:`publish` are the single steps, for several files or a folder.

The last two groups raise :class:`OSError`, so that the caller can say which operation failed.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from io import BufferedRandom
from pathlib import Path
from typing import Literal

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_runtime.disk.uncached import write_uncached

Move = Literal["replace", "link", "rename"]
"""How a staged file gets its real name.

- ``replace`` replaces an existing file.
- ``link`` raises :class:`FileExistsError` if the name exists. It needs hard links, which removable disks often lack.
- ``rename`` is for folders, and for new files on any disk. The caller must first check that the name is free: only
  Windows refuses an existing file.
"""


def replace_file(path: Path, data: bytes, *, mode: int = 0o644, durable: bool = True) -> None:
    """Write or replace ``path``. Without ``durable``, a power failure can leave it empty or incomplete.

    Raises :class:`UnavailableError` (``STORAGE``) and then leaves the old file unchanged.
    """
    try:
        with atomic_file(path, mode=mode, durable=durable) as file:
            file.write(data)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} could not be written", actual=error.strerror) from None


def write_new(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Write a new file, so that it survives a power failure.

    Raises :class:`StateError` (``EXISTS``) if the file exists, and :class:`UnavailableError` (``STORAGE``) if it cannot
    be written. In both cases, nothing has changed.
    """
    try:
        with atomic_file(path, mode=mode, move="link") as file:
            file.write(data)
    except FileExistsError:
        raise StateError(
            Reason.EXISTS,
            f"{path} already exists; it was not changed",
            next_step="Move it away, or choose another name.",
        ) from None
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} could not be written", actual=error.strerror) from None


@contextlib.contextmanager
def atomic_file(
    path: Path, *, mode: int = 0o600, move: Move = "replace", durable: bool = True, temporary: Path | None = None
) -> Iterator[BufferedRandom]:
    """Open a :class:`StagedFile` that becomes ``path`` when the block ends. After an error, it is deleted instead.

    Leave the file open: call ``detach()`` on a text wrapper around it. Raises :class:`OSError`.
    """
    staged = StagedFile(path, mode=mode, temporary=temporary)
    try:
        yield staged.file
        staged.finish(durable=durable)
        publish(staged.temporary, path, move=move, durable=durable)
    except BaseException:
        staged.discard()
        raise


class StagedFile:
    """A temporary file for ``path``, open for reading and writing. Raises :class:`OSError`.

    Write to ``file``, call :meth:`finish`, and pass ``temporary`` to :func:`publish`. After an error, call
    :meth:`discard`. The file is created with mode 0600. When it is finished it gets ``mode``, whatever the umask is.

    By default the name is ``.NAME.RANDOM.partial``, next to ``path``. With a fixed name in ``temporary``, the next
    attempt removes the file that a crash left. Only one process at a time may use a fixed name.
    """

    def __init__(self, path: Path, *, mode: int = 0o600, temporary: Path | None = None) -> None:
        if temporary is None:
            handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.", suffix=".partial")
            temporary = Path(name)
        else:
            temporary.unlink(missing_ok=True)
            handle = _create(temporary, 0o600)
        self.path = path
        self.temporary = temporary
        self.file: BufferedRandom = os.fdopen(handle, "w+b")
        self._mode = mode

    def finish(self, *, durable: bool = True) -> None:
        """Set the mode, sync the file to the disk, and close it. Windows cannot rename an open file."""
        self.file.flush()
        # Windows uses the folder's permissions. Some removable disks refuse even a change to the present mode.
        if sys.platform != "win32" and self._mode != 0o600:
            os.fchmod(self.file.fileno(), self._mode)
        if durable:
            os.fsync(self.file.fileno())
        self.file.close()

    def discard(self) -> None:
        """Close the file and remove its temporary name. This never raises, and does not affect a published file."""
        with contextlib.suppress(OSError):  # closing writes the buffer, which fails on a full disk
            self.file.close()
        _remove(self.temporary)


def write_staged(path: Path, data: bytes | memoryview, *, mode: int = 0o600) -> None:
    """Write a new file directly under this name, and sync it. The umask applies to ``mode``.

    A crash can leave the file incomplete, so :func:`publish` it, or its folder, afterwards. Raises
    :class:`FileExistsError` if the name exists. After any other :class:`OSError`, the file is removed.
    """
    handle = _create(path, mode)
    try:
        with os.fdopen(handle, "wb") as file:
            write_uncached(file, data)
            file.flush()
            os.fsync(handle)
    except BaseException:
        _remove(path)
        raise


def publish(staged: Path, path: Path, *, move: Move = "replace", durable: bool = True) -> None:
    """Give a staged file or folder its real name, and sync the folder that contains ``path``.

    The caller must have synced the contents. If the move fails, ``staged`` is kept. Raises :class:`OSError`.
    """
    if move == "link":
        os.link(staged, path)
        _remove(staged)
    elif move == "rename":
        os.rename(staged, path)
    else:
        os.replace(staged, path)
    if durable:
        sync_file(path.parent)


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


def _create(path: Path, mode: int) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0), mode)


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
