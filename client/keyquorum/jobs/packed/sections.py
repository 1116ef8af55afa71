"""The container of packed jobs and their results: a magic line, then sections (docs/spec/packed-job.md)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import BinaryIO, Final

from keyquorum_core.errors import MalformedError, Reason

_PIECE: Final = 1 << 20
_MAX_DOCUMENT: Final = 8 << 20


@dataclass(slots=True)
class Section:
    """A range of an open file. With its ``sha256``, it can be uploaded (:class:`keyquorum.jobs.transfer.Outgoing`)."""

    file: BinaryIO
    start: int
    size: int
    sha256: bytes = b""

    def resume(self, offset: int) -> int:
        return offset

    def piece(self, offset: int) -> bytes:
        self.file.seek(self.start + offset)
        return self.file.read(min(_PIECE, self.size - offset))

    def pieces(self) -> Iterator[bytes]:
        return map(self.piece, range(0, self.size, _PIECE))

    def read(self, most: int = _MAX_DOCUMENT) -> bytes:
        """The whole section, for a document. Raises ``TOO_LARGE``."""
        if self.size > most:
            raise MalformedError(
                Reason.TOO_LARGE,
                "a document in the file is too large",
                expected=f"at most {most} bytes",
                actual=self.size,
            )
        return b"".join(self.pieces())


def framed(data: bytes) -> bytes:
    """A whole section."""
    return len(data).to_bytes(8, "big") + data


def read_sections(file: BinaryIO, magic: bytes, count: int, command: str) -> list[Section]:
    """Exactly ``count`` sections. ``command`` writes such files. Raises :class:`MalformedError`."""
    known, at, end, found = file.read(len(magic)) == magic, len(magic), file.seek(0, os.SEEK_END), []
    for _ in range(count):
        file.seek(min(at, end))
        found.append(Section(file, at + 8, int.from_bytes(file.read(8), "big")))
        at += 8 + found[-1].size
    if not known or at != end:
        raise MalformedError(Reason.MALFORMED, f"this is not a complete file from `keyquorum {command}`")
    return found
