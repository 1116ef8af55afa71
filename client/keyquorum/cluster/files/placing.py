"""Writes a file below a folder, with a name from an untrusted source. Neither the name nor a link can lead
elsewhere."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from keyquorum_core.errors import Reason, UnavailableError

_FOLDER = os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)
_NO_LINK: int = getattr(os, "O_NOFOLLOW", 0)
# On Windows, these name a drive, a stream, a device or another file.
_SPECIAL = re.compile(r'[<>:"\\|?*]|[. ]$|^(CON|CONIN\$|CONOUT\$|PRN|AUX|NUL|(COM|LPT)[0-9¹²³]) *(\.|$)', re.IGNORECASE)


def open_unfollowed(path: str, flags: int) -> int:
    """An ``opener`` for :func:`open` that refuses a symbolic link."""
    if not _NO_LINK and os.path.islink(path):
        raise OSError(errno.ELOOP, "it is a symbolic link")
    return os.open(path, flags | _NO_LINK)


@contextmanager
def place(root: Path, name: str, *, executable: bool) -> Iterator[BinaryIO]:
    """A new file that becomes ``root/name`` at the end of the block. After an error it is deleted.

    ``name`` comes from a bundle, so it has no ``..``. Raises :class:`OSError` and :class:`UnavailableError`.
    """
    mode = 0o700 if executable else 0o600
    with (_by_path if sys.platform == "win32" else _by_handle)(root, name) as (target, folder):
        temporary = target.with_name(f".{secrets.token_hex(8)}.part")
        try:
            with open(temporary, "xb", opener=lambda path, flags: os.open(path, flags, mode, dir_fd=folder)) as file:
                yield file
            os.replace(temporary, target, src_dir_fd=folder, dst_dir_fd=folder)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(temporary, dir_fd=folder)
            raise


@contextmanager
def _by_handle(root: Path, name: str) -> Iterator[tuple[Path, int | None]]:
    """Opens each folder relative to the one above it, so that even a link made at this moment is not followed."""
    *folders, last = name.split("/")
    folder = os.open(root, _FOLDER)
    try:
        for each in folders:
            with contextlib.suppress(FileExistsError):
                os.mkdir(each, 0o700, dir_fd=folder)
            try:
                inner = os.open(each, _FOLDER | _NO_LINK, dir_fd=folder)
            except OSError as error:
                if error.errno not in (errno.ELOOP, errno.ENOTDIR):
                    raise
                raise _no_folder(root, name, each) from None
            os.close(folder)
            folder = inner
        yield Path(last), folder
    finally:
        os.close(folder)


@contextmanager
def _by_path(root: Path, name: str) -> Iterator[tuple[Path, int | None]]:
    """Python cannot open folders on Windows, so this checks each one before it is used."""
    *folders, last = parts = name.split("/")
    if any(_SPECIAL.search(each) for each in parts):
        raise UnavailableError(
            Reason.STORAGE,
            f"{name} is not a valid name for a file on Windows",
            next_step="Save it under another name with result.files.copy(name, file).",
        )
    folder = root
    for each in folders:
        folder /= each
        with contextlib.suppress(FileExistsError):
            folder.mkdir(0o700)
        if not stat.S_ISDIR(folder.lstat().st_mode) or folder.resolve().parent != folder.parent.resolve():  # a junction
            raise _no_folder(root, name, each)
    yield folder / last, None


def _no_folder(root: Path, name: str, component: str) -> UnavailableError:
    return UnavailableError(
        Reason.STORAGE,
        f"{name} can't be written to {root}, because {component} is not a folder",
        expected="a folder",
        actual="a link or a file",
        next_step="Remove it, or write the result to another folder.",
    )
