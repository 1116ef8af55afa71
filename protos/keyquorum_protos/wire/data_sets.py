"""Decrypts the body of a data set into a file or folder. Owners and workers use it."""

from __future__ import annotations

import os
from collections.abc import Callable
from io import FileIO
from pathlib import Path

from keyquorum_core.datasets.body import BODY_BINDING
from keyquorum_core.datasets.listing import read_listing
from keyquorum_core.encoding.streams import Source, write_all
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.job.artifact import DecryptingReader, decrypt_stream

__all__ = ["decrypt_body"]


def decrypt_body(
    key: bytes, layout: str, body: Source, target: Path, progress: Callable[[int], None] | None = None
) -> None:
    """Create ``target``, which only this user can read. After an error, the caller must delete it.

    Raises ``ARTIFACT`` for a changed body, ``BUNDLE`` for a bad listing, and ``STORAGE``.
    """
    try:
        if layout == "folder":
            with DecryptingReader(key, body, BODY_BINDING, progress=progress) as reader:
                _unpack(reader, target)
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


def _unpack(reader: DecryptingReader, target: Path) -> None:
    target.mkdir(mode=0o700)
    ready = memoryview(b"")
    for entry in list(read_listing(reader)):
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
