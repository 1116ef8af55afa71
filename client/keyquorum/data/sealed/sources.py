"""Reads a file or a folder as one stream of plaintext, from any position, and notices if it changes meanwhile."""

from __future__ import annotations

import hashlib
import os
import stat
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from io import BytesIO, FileIO, RawIOBase
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING

from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum_core.datasets.listing import ListedFile, encode_listing
from keyquorum_core.errors import Reason, RefusedError, UnavailableError

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


@dataclass(frozen=True, slots=True)
class _File:
    path: str
    size: int
    stamp: tuple[int, ...]


def _stamp(found: os.stat_result) -> tuple[int, ...]:
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def has_changed(path: str) -> RefusedError:
    return RefusedError(
        Reason.DIGEST, f"{path} changed while it was sealed", next_step="Seal it again when no program writes to it."
    )


class PlaintextReader(RawIOBase):
    """Reads a listing, and then the files. ``starts`` has the position of each file after the listing."""

    def __init__(self, listing: bytes, files: Sequence[_File], starts: Sequence[int]) -> None:
        self._open: FileIO | None = None
        self._listing = BytesIO(listing)
        self._files = files
        self._starts = starts
        self._number = self._at = 0

    def readable(self) -> bool:
        return True

    def skip(self, count: int) -> None:
        """Leave out the first ``count`` bytes. Call this before reading."""
        position = count - len(self._listing.read(count))
        self._number = bisect_right(self._starts, position) - 1
        self._at = position - self._starts[self._number]

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        """Raises :class:`RefusedError` (``DIGEST``) instead of returning bytes of a file that has changed."""
        if count := self._listing.readinto(buffer):
            return count
        while self._number < len(self._files) and self._at >= self._files[self._number].size:
            self._at -= self._files[self._number].size
            self._number += 1
            self._close_file()
        if self._number == len(self._files):
            return 0
        file = self._files[self._number]
        if self._open is None:
            self._open = FileIO(file.path)
            self._open.seek(self._at)
        count = self._open.readinto(memoryview(buffer)[: file.size - self._at])
        if not count or _stamp(os.stat(file.path)) != file.stamp:
            raise has_changed(file.path)
        self._at += count
        return count

    def _close_file(self) -> None:
        if self._open is not None:
            self._open.close()
            self._open = None

    def close(self) -> None:
        self._close_file()
        super().close()


class Plaintext:
    """The plaintext of the regular file or folder at ``path``.

    Symbolic links are followed inside the folder, and from a snapshot in Hugging Face's cache to that cache's blobs.
    Raises :class:`RefusedError` (``BUNDLE``) for other links, for special files and for a folder with ``own_keys``,
    which a grant would give away. Raises :class:`UnavailableError` (``NOT_FOUND``).
    """

    def __init__(self, path: Path, own_keys: ProfileKeys | None = None) -> None:
        self._own_keys = own_keys or ProfileKeys()
        self._files: list[_File] = []
        self.layout = "folder" if path.is_dir() else "file"
        try:
            self._listing = self._list(path.resolve())
        except OSError as error:
            raise UnavailableError(Reason.NOT_FOUND, f"{error.filename} can't be read", actual=error.strerror) from None
        self._starts = [0, *accumulate(file.size for file in self._files)]
        self.size = len(self._listing) + self._starts[-1]
        digest = hashlib.sha256(self._listing)
        for each in self._files:
            digest.update(ascii(each).encode())
        self.fingerprint = digest.digest()
        """Changes with the name, place, size or times of any file."""

    def reader(self) -> PlaintextReader:
        """A new stream from the start. Each thread needs its own."""
        return PlaintextReader(self._listing, self._files, self._starts)

    def _list(self, root: Path) -> bytes:
        if self.layout == "file":
            found = root.stat()
            self._files.append(_File(str(root), found.st_size, _stamp(found)))
            return b""
        entries = []
        first: dict[str, str] = {}
        for name, path in sorted(_walk(root, (root,), "", _blob_folders(root))):
            if first.setdefault(path, name) != name:
                entries.append(ListedFile(name, 0, same_as=first[path]))
                continue
            found = os.stat(path)
            self._own_keys.require_no_copy(name, path, found.st_size)
            entries.append(ListedFile(name, found.st_size, bool(found.st_mode & stat.S_IXUSR)))
            self._files.append(_File(path, found.st_size, _stamp(found)))
        return encode_listing(entries)


def _blob_folders(root: Path) -> list[Path]:
    """Where Hugging Face's cache keeps the files of the snapshot that ``root`` is, or is in.

    That is ``blobs`` beside ``snapshots``. Its entries can be links into a store that all repositories share."""
    repository = next((parent.parent for parent in root.parents if parent.name == "snapshots"), None)
    if repository is None:
        return []
    shared = repository.parent / "blobs"
    return [repository / "blobs", *([shared] if (shared / ".huggingface-shared-blobs").exists() else [])]


def _walk(root: Path, folders: tuple[Path, ...], prefix: str, blobs: Sequence[Path]) -> Iterator[tuple[str, str]]:
    """The name and real path of each file below the last of ``folders``. The others lead to it."""
    for path in folders[-1].iterdir():
        name = prefix + path.name
        real = Path(os.path.realpath(path)) if path.is_symlink() else path
        if not real.is_relative_to(root) and (real.is_dir() or not any(map(real.is_relative_to, blobs))):
            raise RefusedError(
                Reason.BUNDLE,
                f"{name} is a link that leads out of the folder",
                expected=f"a target in {root}",
                actual=real,
                next_step="Seal a folder that also contains the target. Or copy the files first, with `cp -rL`.",
            )
        if real.is_file():
            yield name, str(real)
        elif real.is_dir() and real not in folders:
            yield from _walk(root, (*folders, real), name + "/", blobs)
        else:
            raise RefusedError(
                Reason.BUNDLE,
                f"{name} is a broken link, a loop of links or a special file",
                expected="files, folders, and links to them",
                next_step="Remove it from the folder.",
            )
