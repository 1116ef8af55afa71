"""Decrypts the body of a data set into a file or folder. Owners and workers use it."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Iterator
from io import FileIO, RawIOBase
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from keyquorum_core.datasets.body import BODY_BINDING, CommittedBody
from keyquorum_core.datasets.listing import ListedFile, read_listing
from keyquorum_core.encoding.streams import ByteSource, write_all
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.job.artifact import DecryptingReader, decrypt_stream

_PAGE: Final = 4096


class PlainPieces(RawIOBase):
    """A stream of pieces of plaintext. ``progress`` gets the number of bytes so far."""

    def __init__(self, pieces: Iterator[memoryview], progress: Callable[[int], None] = lambda done: None) -> None:
        self._pieces, self._progress = pieces, progress
        self._ready, self._done = memoryview(b""), 0

    def read_segment(self) -> memoryview:
        """The next plaintext, without a copy. It is valid until the next call, and empty at the end."""
        piece, self._ready = self._ready, memoryview(b"")
        if not piece and (following := next(self._pieces, None)) is not None:
            piece = following
            self._done += len(piece)
            self._progress(self._done)
        return piece

    def readinto(self, buffer: Any) -> int:
        piece = self.read_segment()
        count = min(len(buffer), len(piece))
        buffer[:count], self._ready = piece[:count], piece[count:]
        return count


def write_folder(plain: PlainPieces, target: Path) -> None:
    """Create ``target`` from the plaintext of a folder. Raises ``BUNDLE`` and :class:`OSError`."""
    _unpack(plain, target, _listing(plain, None))


def decrypt_body(
    key: bytes,
    layout: str,
    body: ByteSource,
    target: Path,
    progress: Callable[[int], None] | None = None,
    *,
    room: int | None = None,
) -> None:
    """Create ``target``, which only this user can read. After an error, the caller must delete it.

    A folder that would take more than ``room`` bytes is refused before its first file is made.

    Raises ``ARTIFACT`` for a changed body, ``BUNDLE`` for a bad listing, and ``STORAGE``.
    """
    try:
        body = CommittedBody(key, body)
        if layout == "folder":
            with DecryptingReader(key, body, BODY_BINDING, progress=progress) as reader:
                _unpack(reader, target, _listing(reader, room))
        else:
            with _create(target, 0o600) as out:
                decrypt_stream(key, body, out, BODY_BINDING, progress=progress)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE,
            "the decrypted data can't be written",
            actual=error.strerror,
            next_step=f"Check the free space in {target.parent}.",
        ) from None


def _create(path: Path, mode: int) -> FileIO:
    return FileIO(path, "x", opener=lambda name, flags: os.open(name, flags, mode))


def _listing(reader: ByteSource, room: int | None) -> list[ListedFile]:
    """The entries. In a body, each takes a few bytes. In memory and in a file system, each takes up to a page, and so
    does each of its folders. So a small body could otherwise exhaust a worker."""
    entries: list[ListedFile] = []
    before: list[str] = []
    needed = 0
    for entry in read_listing(reader):
        folders = entry.name.split("/")[:-1]
        known = sum(1 for _ in takewhile(bool, map(operator.eq, before, folders)))
        needed += _PAGE * (len(folders) - known + max(1, -(-entry.size // _PAGE)))
        if room is not None and needed > room:
            raise UnavailableError(
                Reason.STORAGE,
                "the scratch folder is too small for the files of a data set",
                expected=f"at most {room} bytes, with {_PAGE} for each small file and each folder",
                next_step="Put small files into archives, or give the worker more memory.",
            )
        entries.append(entry)
        before = folders
    return entries


def _unpack(reader: DecryptingReader | PlainPieces, target: Path, entries: list[ListedFile]) -> None:
    target.mkdir(mode=0o700)
    ready = memoryview(b"")
    for entry in entries:
        path, same = target / entry.name, target / entry.same_as
        path.parent.mkdir(parents=True, exist_ok=True)
        if entry.same_as:
            os.link(same, path)
            continue
        with _create(path, 0o700 if entry.executable else 0o600) as out:
            left = entry.size
            while left:
                ready = ready or reader.read_segment()
                if not ready:
                    raise MalformedError(Reason.BUNDLE, "the sealed folder ends in a file")
                piece, ready = ready[:left], ready[left:]
                write_all(out, piece)
                left -= len(piece)
    if ready or reader.read_segment():
        raise MalformedError(Reason.BUNDLE, "the sealed folder has data after its last file")
