"""Bundles: the files or the results of a job, as one tar archive (docs/spec/bundle.md).

A bundle is a POSIX ustar archive with regular files only and without compression. Everything else is fixed: names
sorted by their UTF-8 bytes, modification time 0, owner 0, mode 0644 or 0755, zero padding, and exactly two zero blocks
at the end. So a set of files has exactly one bundle, and any ``tar`` can list it. The reader parses name, size and
mode, builds the header that they require, and refuses a header that differs. So a bundle cannot contain links, devices,
sparse files, PAX or GNU long-name records, base-256 sizes, or a second archive after the first.

Both directions are streams: a bundle is never completely in memory, and the source need not be seekable.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, BinaryIO

from keyquorum_core.encoding.streams import ByteSink, ByteSource, fill, write_all
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.job.bundle_names import NameSet, split_name

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

BLOCK_BYTES = 512
_COPY_BYTES = 1 << 20
LARGEST_FILE = 8**11 - 1  # eleven octal digits
_END = bytes(2 * BLOCK_BYTES)

_HEADER = struct.Struct("100s 8s 16s 12s 12s 8s 189s 167s")
"""Name, mode, owner, size, time, checksum, the fields from the type to the device numbers, and prefix."""
_OWNER = b"0000000\x00" * 2
_TIME = b"00000000000\x00"
_TYPE_TO_DEVICE = b"0" + bytes(100) + b"ustar\x0000" + bytes(64) + b"0000000\x00" * 2
_BLANK_CHECKSUM = sum(b" " * 8)  # the checksum counts its own field as spaces
_FIXED_SUM = sum(_OWNER + _TIME + _TYPE_TO_DEVICE) + _BLANK_CHECKSUM

_OTHER_FORMATS = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bzip2",
    b"\xfd7zXZ": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"\x04\x22\x4d\x18": "lz4",
    b"\x1f\x9d": "compress",
    b"LZIP": "lzip",
    b"PK": "zip",
    b"7z\xbc\xaf": "7-Zip",
}
_OTHER_TYPES = {
    b"1": "a hard link",
    b"2": "a symbolic link",
    b"3": "a character device",
    b"4": "a block device",
    b"5": "a directory",
    b"6": "a FIFO",
    b"7": "a contiguous file",
    b"g": "a PAX global header",
    b"x": "a PAX header",
    b"D": "a GNU directory dump",
    b"K": "a GNU long link name",
    b"L": "a GNU long name",
    b"M": "a GNU continuation",
    b"S": "a GNU sparse file",
    b"V": "a GNU volume label",
    b"\x00": "a pre-POSIX file",
}


@dataclass(frozen=True, slots=True)
class BundleLimits:
    """The limits of a bundle. Bytes are those of the files, without headers and padding."""

    max_files: int = 10_000
    max_file_bytes: int = 4 << 30
    max_total_bytes: int = 8 << 30


@dataclass(frozen=True, slots=True)
class BundleFile:
    """A file in a bundle that is being read. ``reader`` has ``size`` bytes, and is valid until the next file is
    read."""

    name: str
    size: int
    executable: bool
    reader: io.RawIOBase


FileSource = ByteSource | Callable[[], BinaryIO]
"""An open stream, or a function that opens one when it is needed. Only a stream opened by the function is closed. Use a
function for more files than can be open at once."""


def bundle_size(files: Iterable[tuple[str, int]]) -> int:
    """The size in bytes of a bundle with files of these names and sizes."""
    return sum(entry_size(size) for _, size in files) + len(_END)


def entry_size(size: int) -> int:
    """How many bytes a file of this size takes in a bundle, with its header and its padding."""
    return BLOCK_BYTES + size + _padding(size)


def write_bundle(
    files: Iterable[tuple[str, int, FileSource]],
    sink: ByteSink,
    *,
    executable: Collection[str] = (),
    limits: BundleLimits | None = None,
) -> None:
    """Writes the bundle of ``(name, size in bytes, source)`` to ``sink``.

    ``files`` may be in any order. ``executable`` names the files with mode 0755. Names and limits are checked before
    the first byte is written. Raises :class:`RefusedError` (``BUNDLE``) for a name or size that a bundle cannot have,
    and :class:`MalformedError` (``BUNDLE``) for a source that does not have the given size.
    """
    guard = _Guard(limits or BundleLimits())
    sources = {}
    for name, size, source in sorted(files, key=lambda item: _sort_key(item[0])):
        guard.admit(name, size)
        sources[name] = size, source
    buffer = memoryview(bytearray(min(_COPY_BYTES, 1 + sum(size for size, _ in sources.values()))))
    for frame, name in frames((name, size, name in executable) for name, (size, _) in sources.items()):
        write_all(sink, memoryview(frame))
        if name:
            size, source = sources[name]
            with closing(source()) if callable(source) else nullcontext(source) as opened:
                _copy_in(name, size, opened, sink, buffer)


def frames(files: Iterable[tuple[str, int, bool]]) -> list[tuple[bytes, str]]:
    """The bytes between the contents of ``(name, size, executable)``, each with the name of the file that follows.
    The last frame ends the bundle, and has no name. Limits are not checked."""
    out, padding = [], b""
    for name, size, executable in sorted(files, key=lambda item: _sort_key(item[0])):
        out.append((padding + _header(name, size, executable=executable), name))
        padding = bytes(_padding(size))
    return [*out, (padding + _END, "")]


def size_changed(name: str, size: int, read: int) -> MalformedError:
    """The error for a source that has given ``read`` bytes of a file, although its header states ``size``."""
    return MalformedError(
        Reason.BUNDLE,
        f"the file {name} changed its size while it was read",
        expected=f"{size} bytes",
        actual=f"{read} bytes" if read < size else "more",
        next_step="Write the bundle again when no program changes the folder.",
    )


def read_bundle(source: ByteSource, limits: BundleLimits | None = None) -> Iterator[BundleFile]:
    """The files of the bundle in ``source``, in order. Parts of a file that the caller did not read are skipped.

    Raises :class:`MalformedError` (``BUNDLE``) for an invalid bundle, and :class:`RefusedError` (``BUNDLE``) for one
    that the rules or ``limits`` forbid. The bundle is known to be complete only at the end of the iterator: after an
    error, discard the files that came before.
    """
    guard = _Guard(limits or BundleLimits())
    block = memoryview(bytearray(BLOCK_BYTES))
    previous = b""
    while True:
        _read_block(source, block)
        if not any(block):
            break
        name, size, executable = _parse_header(bytes(block))
        key = _sort_key(name)
        if key <= previous:
            raise RefusedError(
                Reason.BUNDLE,
                "the bundle has a file twice" if key == previous else "the bundle's names are not sorted",
                expected=f"a name after {_shown(previous)}",
                actual=_shown(key),
            )
        previous = key
        guard.admit(name, size)
        reader = _FileReader(source, size, name)
        yield BundleFile(name, size, executable, reader)
        reader.finish()
        padding = block[: _padding(size)]
        _read_exactly(source, padding, "in a file's padding")
        if not _END.startswith(padding):
            raise MalformedError(Reason.BUNDLE, "the padding after a file is not zero", actual=name)
    _read_block(source, block)
    if any(block) or fill(source, block[:1]):
        raise MalformedError(
            Reason.BUNDLE, "there is data after the bundle's end", expected="two zero blocks and the end of the stream"
        )


class _Guard:
    """Checks files against the limits and the rules for names."""

    def __init__(self, limits: BundleLimits) -> None:
        self._limits = limits
        self._names = NameSet()
        self._files = 0
        self._total = 0
        self._max_file_bytes = min(limits.max_file_bytes, LARGEST_FILE)

    def admit(self, name: str, size: int) -> None:
        self._files += 1
        self._total += size
        if self._files > self._limits.max_files:
            raise _over_limit("files", self._limits.max_files, self._files)
        if size > self._max_file_bytes:
            raise _over_limit("bytes in one file", self._max_file_bytes, size)
        if self._total > self._limits.max_total_bytes:
            raise _over_limit("bytes in total", self._limits.max_total_bytes, self._total)
        if size < 0:
            raise MalformedError(Reason.BUNDLE, "a file's size is negative", actual=size)
        self._names.add(name)


def _over_limit(what: str, most: int, actual: int) -> RefusedError:
    return RefusedError(
        Reason.BUNDLE, "the bundle is over its limits", expected=f"at most {most} {what}", actual=f"{actual} {what}"
    )


class _FileReader(io.RawIOBase):
    """Reads the bytes of one file from the bundle's source."""

    def __init__(self, source: ByteSource, size: int, name: str) -> None:
        self._source = source
        self._left = size
        self._name = name

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        if self.closed:
            raise StateError(Reason.BUNDLE, "the bundle's reader is already after this file", actual=self._name)
        return self._next(memoryview(buffer).cast("B"))

    def finish(self) -> None:
        """Skips the bytes that were not read."""
        self.close()
        if self._left:
            scratch = memoryview(bytearray(min(self._left, _COPY_BYTES)))
            while self._next(scratch):
                pass

    def _next(self, view: memoryview) -> int:
        out = view[: self._left]
        _read_exactly(self._source, out, f"in the file {self._name}")
        self._left -= len(out)
        return len(out)


def _copy_in(name: str, size: int, source: ByteSource, sink: ByteSink, buffer: memoryview) -> None:
    left = size
    while left:
        piece = buffer[: min(left, len(buffer))]
        piece = piece[: fill(source, piece)]
        if not len(piece):
            break
        write_all(sink, piece)
        left -= len(piece)
    if left or fill(source, buffer[:1]):
        raise size_changed(name, size, size - left if left else size + 1)


def _header(name: str, size: int, *, executable: bool) -> bytes:
    """The header block that a file must have in a bundle (POSIX.1-2017, pax, "ustar Interchange Format")."""
    prefix, rest = split_name(name)
    mode = b"0000755\x00" if executable else b"0000644\x00"
    size_field = b"%011o\x00" % size
    checksum = b"%06o\x00 " % sum(rest + mode + size_field + prefix, _FIXED_SUM)
    return _HEADER.pack(rest, mode, _OWNER, size_field, _TIME, checksum, _TYPE_TO_DEVICE, prefix)


def _parse_header(block: bytes) -> tuple[str, int, bool]:
    """Name, size and executable bit of a header. Refuses a header that differs from the required one."""
    if block[257:265] != b"ustar\x0000":
        for magic, what in _OTHER_FORMATS.items():
            if block.startswith(magic) and block[257:263] != b"ustar\x00":
                raise RefusedError(Reason.BUNDLE, "a bundle must not be compressed", expected="ustar", actual=what)
        raise MalformedError(
            Reason.BUNDLE, "this is not a ustar header", expected="the magic ustar, version 00", actual=block[257:265]
        )
    # Most of a header is zero, and to delete those bytes is faster than to add them.
    actual_sum = sum(block.translate(None, b"\x00"), _BLANK_CHECKSUM) - sum(block[148:156])
    if block[148:156] != b"%06o\x00 " % actual_sum:
        raise MalformedError(
            Reason.BUNDLE, "a header's checksum is wrong", expected=f"{actual_sum:o}", actual=block[148:156]
        )
    if block[156:157] != b"0":
        what = _OTHER_TYPES.get(block[156:157], f"type {block[156:157]!r}")
        raise RefusedError(Reason.BUNDLE, "a bundle can contain regular files only", expected="a file", actual=what)
    size_field = block[124:136]
    if size_field[11:] != b"\x00" or size_field[:11].strip(b"01234567"):
        raise MalformedError(
            Reason.BUNDLE, "a file's size is badly written", expected="eleven octal digits", actual=size_field
        )
    size = int(size_field[:11], 8)
    prefix = block[345:500].partition(b"\x00")[0]
    rest = block[0:100].partition(b"\x00")[0]
    try:
        name = (prefix + b"/" + rest if prefix else rest).decode("utf-8")
    except UnicodeDecodeError:
        raise MalformedError(Reason.BUNDLE, "a file's name is not UTF-8", actual=(prefix + rest)[:80]) from None
    executable = block[100:108] == b"0000755\x00"
    expected = _header(name, size, executable=executable)
    if block != expected:
        at = next(i for i in range(BLOCK_BYTES) if block[i] != expected[i])
        raise RefusedError(
            Reason.BUNDLE,
            f"the header of {name} is not in the bundle's form",
            expected=f"byte {expected[at]:#04x} at {at}",
            actual=f"{block[at]:#04x}",
            next_step="Make bundles with keyquorum. They have fixed values for mode, owner, time and links.",
        )
    return name, size, executable


def _sort_key(name: str) -> bytes:
    return name.encode("utf-8", "surrogatepass")


def _shown(key: bytes) -> str:
    return ascii(key.decode("utf-8", "replace"))[:80] if key else "nothing"


def _padding(size: int) -> int:
    return -size % BLOCK_BYTES


def _read_block(source: ByteSource, block: memoryview) -> None:
    _read_exactly(source, block, "in a header or before its two zero blocks")


def _read_exactly(source: ByteSource, view: memoryview, where: str) -> None:
    got = fill(source, view)
    if got < len(view):
        raise MalformedError(
            Reason.BUNDLE, f"the bundle ends {where}", expected=f"{len(view)} bytes more", actual=f"{got} bytes"
        )
