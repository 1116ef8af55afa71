"""Reads a large gzip file from any position, as for ``docker save NAME | gzip``.

gzip has no index. Without one, each layer of an image would be found by decompressing everything before it again. This
module keeps a bounded number of copies of the decompressor, and continues from the nearest one.
"""

from __future__ import annotations

import io
import threading
import zlib
from bisect import bisect_right
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_CHUNK = 1 << 16
_FIRST_SPACING = 1 << 20
_MOST_POINTS = 256  # each holds zlib's window of 32 KiB
_GZIP_HEADER = 16 + zlib.MAX_WBITS


@dataclass(frozen=True, slots=True)
class _Point:
    """The decompressor after ``stored`` bytes of the file, which gave ``position`` bytes."""

    position: int
    stored: int
    state: zlib._Decompress


class GzipIndex:
    """The index of one file. It grows while the file is read, by any thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._points = [_Point(0, 0, zlib.decompressobj(_GZIP_HEADER))]
        self._spacing = _FIRST_SPACING
        self._noting = threading.Lock()
        self.skipping = threading.Lock()
        """Held by the reader that seeks, so that the next one can use its points."""

    def open(self) -> io.BufferedReader:
        """The uncompressed bytes. Reading raises :class:`OSError`, and :class:`EOFError` if the file ends early."""
        return io.BufferedReader(_Reader(self, self._path))

    def nearest(self, position: int) -> _Point:
        points = self._points
        return points[bisect_right(points, position, key=lambda point: point.position) - 1]

    def note(self, position: int, stored: int, state: zlib._Decompress) -> None:
        with self._noting:
            if position < self._points[-1].position + self._spacing:
                return
            if len(self._points) == _MOST_POINTS:
                self._points, self._spacing = self._points[::2], 2 * self._spacing
            self._points.append(_Point(position, stored, state.copy()))


class _Reader(io.RawIOBase):
    def __init__(self, index: GzipIndex, path: Path) -> None:
        self._index = index
        self._file = path.open("rb")
        self._go(index.nearest(0))

    def _go(self, point: _Point) -> None:
        self._position, self._state = point.position, point.state.copy()
        self._file.seek(point.stored)
        self._input = b""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        if whence == io.SEEK_END:
            raise io.UnsupportedOperation("the size of a gzip file's content is not known")
        wanted = offset if whence == io.SEEK_SET else self._position + offset
        with self._index.skipping:
            point = self._index.nearest(wanted)
            if not point.position <= self._position <= wanted:
                self._go(point)
            while self._position < wanted and self._next(wanted - self._position):
                pass
        return self._position

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer)
        data = self._next(len(view)) if len(view) else b""
        view[: len(data)] = data
        return len(data)

    def _next(self, most: int) -> bytes:
        """At most ``most`` bytes. Empty at the end."""
        while True:
            self._input = given = self._input or self._file.read(_CHUNK)
            if self._state.eof:
                if not given.strip(b"\0"):  # the end, or padding up to it
                    return b""
                self._state = zlib.decompressobj(_GZIP_HEADER)  # a file can have several members
            try:
                data = self._state.decompress(given, min(most, _FIRST_SPACING))
            except zlib.error as error:
                raise OSError(f"the gzip data is damaged: {error}") from None
            self._input = self._state.unused_data if self._state.eof else self._state.unconsumed_tail
            self._position += len(data)
            if data:
                self._index.note(self._position, self._file.tell() - len(self._input), self._state)
                return data
            if not given and not self._state.eof:
                raise EOFError("the gzip data ends early")

    def close(self) -> None:
        self._file.close()
        super().close()
