"""Writes the plaintext of a data set into its files. Owners and workers use it."""

from __future__ import annotations

import operator
import os
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from io import RawIOBase
from itertools import accumulate, takewhile
from pathlib import Path
from typing import Any, Final, Self

from keyquorum_core.datasets.listing import ListedFile, read_listing
from keyquorum_core.errors import MalformedError, Reason, UnavailableError

_PAGE: Final = 4096
_WRITE: Final = os.O_WRONLY | os.O_CREAT | getattr(os, "O_BINARY", 0)
_MANY_FILES: Final = 8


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

    def tell(self) -> int:
        return self._done - len(self._ready)


class DataSetFiles:
    """The files of a data set, which only their owner can read. Every method raises :class:`OSError`.

    ``start`` is the position of the first file's bytes in the plaintext. Names are relative to ``prefix``."""

    def __init__(self, prefix: str, entries: list[ListedFile], start: int, user: int | None) -> None:
        self._prefix = prefix
        self._user = user
        self._with_bytes = [entry for entry in entries if entry.size]
        self._without_bytes = [entry for entry in entries if not entry.size]
        self._starts = list(accumulate((entry.size for entry in self._with_bytes), initial=start))
        self._small_files = threading.Lock()

    @classmethod
    def of_file(cls, target: Path, size: int, user: int | None) -> Self:
        """A data set that is the single file ``target``."""
        return cls(f"{target.parent}/", [ListedFile(target.name, size)], 0, user)

    @classmethod
    def of_folder(
        cls, plain: PlainPieces, target: Path, size: int, *, user: int | None = None, room: int | None = None
    ) -> Self:
        """Read the listing at the start of ``size`` bytes of plaintext, and create ``target`` with its folders.

        Raises ``BUNDLE`` for a bad listing, and ``STORAGE`` if the files would take more than ``room`` bytes."""
        entries, folders = _read_entries(plain, room)
        files = cls(f"{target}/", entries, plain.tell(), user)
        if files._starts[-1] != size:
            raise MalformedError(Reason.BUNDLE, "the sealed folder ends in a file, or has data after its last file")
        for folder in (target, *(target / name for name in folders)):
            folder.mkdir(0o700 if folder is target else 0o777)
            if user is not None:
                os.chown(folder, user, user)
        return files

    def create_in_order(self) -> None:
        """Call this before writing in any order. A tmpfs lists files by their age, and the ranks of a job that divide
        an unsorted listing among themselves must all see the same one."""
        for entry in self._with_bytes:
            os.close(self._open(entry, os.O_EXCL))

    def write_at(self, position: int, plain: memoryview, *, once: bool = False) -> None:
        """Write the plaintext from this position on, except for the listing. Threads may do that in any order.

        ``once`` promises that each piece comes once and in order. Then a name that exists is refused, as happens on a
        file system that ignores case."""
        spans = self.spans(position, position + len(plain))
        plain = plain[max(0, self._starts[0] - position) :]
        # Threads that make many short system calls would spend their time on passing the interpreter's lock around.
        with self._small_files if len(spans) > _MANY_FILES else nullcontext():
            for entry, start, stop in spans:
                self._write(entry, start, plain[: stop - start], once=once)
                plain = plain[stop - start :]

    def spans(self, position: int, end: int) -> list[tuple[ListedFile, int, int]]:
        """The files with bytes in this part of the plaintext, each with the offsets where those start and stop."""
        starts, entries = self._starts, self._with_bytes
        numbers = range(max(0, bisect_right(starts, position) - 1), min(len(entries), bisect_right(starts, end - 1)))
        return [(entries[n], max(0, position - starts[n]), min(end - starts[n], entries[n].size)) for n in numbers]

    def path(self, entry: ListedFile) -> str:
        return self._prefix + entry.name

    def finish(self) -> None:
        """Create the empty files and the links."""
        for entry in self._without_bytes:
            if entry.same_as:
                os.link(self._prefix + entry.same_as, self.path(entry))
            else:
                self._write(entry, 0, memoryview(b""), once=True)

    def _open(self, entry: ListedFile, flags: int) -> int:
        return os.open(self.path(entry), _WRITE | flags, 0o700 if entry.executable else 0o600)

    def _write(self, entry: ListedFile, offset: int, piece: memoryview, *, once: bool) -> None:
        descriptor = self._open(entry, os.O_EXCL if once and not offset else 0)
        try:
            if offset:
                os.lseek(descriptor, offset, os.SEEK_SET)
            elif self._user is not None:
                os.fchown(descriptor, self._user, self._user)
            while piece:
                piece = piece[os.write(descriptor, piece) :]
        finally:
            os.close(descriptor)


def write_folder(plain: PlainPieces, target: Path, size: int) -> None:
    """Create ``target`` from the ``size`` bytes of a folder's plaintext. Raises ``BUNDLE`` and :class:`OSError`."""
    files = DataSetFiles.of_folder(plain, target, size)
    while piece := plain.read_segment():
        files.write_at(plain.tell() - len(piece), piece, once=True)
    files.finish()


def _read_entries(plain: PlainPieces, room: int | None) -> tuple[list[ListedFile], list[str]]:
    """The entries, and the folders that they need, each after its parent.

    In a body, an entry takes a few bytes. In memory and in a file system, it takes up to a page, and so does each of
    its folders. So a small body could otherwise exhaust a worker."""
    entries: list[ListedFile] = []
    folders: list[str] = []
    before: list[str] = []
    pages = 0
    for entry in read_listing(plain):
        parents = entry.name.split("/")[:-1]
        if parents != before:
            known = sum(1 for _ in takewhile(bool, map(operator.eq, before, parents)))
            folders += ("/".join(parents[: depth + 1]) for depth in range(known, len(parents)))
        pages += max(1, -(-entry.size // _PAGE))
        if room is not None and _PAGE * (pages + len(folders)) > room:
            raise UnavailableError(
                Reason.STORAGE,
                "the scratch folder is too small for the files of a data set",
                expected=f"at most {room} bytes, with {_PAGE} for each small file and each folder",
                next_step="Put small files into archives, or give the worker more memory.",
            )
        entries.append(entry)
        before = parents
    return entries, folders
