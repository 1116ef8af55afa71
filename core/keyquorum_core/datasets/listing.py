"""The plaintext of a sealed folder: a listing, then the content of each file (docs/spec/data-set.md).

Unlike a job's bundle, it has no limit on sizes, can be resumed at any position, and stores linked files once.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_core.encoding.streams import ByteSource, fill
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.bundle_names import check_name

MAX_FILES: Final = 2_000_000
_ENTRY: Final = struct.Struct(">Q?BB")


@dataclass(frozen=True, slots=True)
class ListedFile:
    """A file. With ``same_as``, it is another name of that earlier file and has no content of its own."""

    name: str
    size: int
    executable: bool = False
    same_as: str = ""


def encode_listing(entries: Sequence[ListedFile]) -> bytes:
    """``entries`` must be sorted by name. Raises :class:`RefusedError` (``BUNDLE``) for an unsafe name."""
    _check_count(len(entries))
    out = bytearray(len(entries).to_bytes(4, "big"))
    for each in entries:
        check_name(each.name)
        name, same = each.name.encode(), each.same_as.encode()
        out += _ENTRY.pack(each.size, each.executable, len(name), len(same)) + name + same
    return bytes(out)


def read_listing(source: ByteSource) -> Iterator[ListedFile]:
    """The entries; their contents follow in ``source``. Raises :class:`KeyquorumError` (``BUNDLE``, ``TOO_LARGE``)."""
    count, previous = int.from_bytes(_take(source, 4), "big"), ""
    _check_count(count)
    for _ in range(count):
        size, executable, *lengths = _ENTRY.unpack(_take(source, _ENTRY.size))
        name, same = (_take(source, length).decode(errors="surrogateescape") for length in lengths)
        for each in (name, same) if same else (name,):
            check_name(each)
        if name <= previous or same >= name or (same and size):
            raise MalformedError(Reason.BUNDLE, "the listing is not sorted, or has a bad link", actual=ascii(name))
        previous = name
        yield ListedFile(name, size, executable, same)


def _take(source: ByteSource, size: int) -> bytearray:
    data = bytearray(size)
    if fill(source, memoryview(data)) != size:
        raise MalformedError(Reason.BUNDLE, "the sealed folder is cut off inside its listing")
    return data


def _check_count(count: int) -> None:
    if count > MAX_FILES:
        raise MalformedError(
            Reason.TOO_LARGE,
            "the folder has too many files",
            expected=f"at most {MAX_FILES}",
            actual=count,
            next_step="Put small files into archives, or seal several folders.",
        )
