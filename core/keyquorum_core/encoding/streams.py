"""The interface of the byte streams that artifacts and bundles are read from and written to.

This package does not open files or connections. The caller passes an open file, the file object of a socket, or any
other object with ``read`` or ``write``. If a source also has ``readinto``, less memory is copied. Errors of the stream,
such as an :class:`OSError` for a full disk, reach the caller unchanged.
"""

from __future__ import annotations

from typing import Protocol

from keyquorum_core.errors import Reason, UnavailableError


class ByteSource(Protocol):
    """A blocking binary stream to read from. ``b""`` means the end. If it also has ``readinto``, that is used."""

    def read(self, size: int, /) -> bytes | None: ...


class ByteSink(Protocol):
    """A blocking binary stream to write to. ``write`` must not keep ``data``, because the buffer is reused."""

    def write(self, data: memoryview, /) -> int | None: ...


def fill(source: ByteSource, view: memoryview) -> int:
    """Read until ``view`` is full or the source ends. Returns the number of bytes read.

    Raises :class:`UnavailableError` if the source does not block, or returns more than was asked for.
    """
    readinto = getattr(source, "readinto", None)
    filled = 0
    while filled < len(view):
        rest = view[filled:]
        count: int | None
        if readinto is not None:
            count = readinto(rest)
        else:
            data = source.read(len(rest))
            count = None if data is None else len(data)
            if data is not None and len(data) <= len(rest):
                rest[: len(data)] = data
        if count is None or not 0 <= count <= len(rest):
            raise UnavailableError(
                Reason.UNAVAILABLE, "the source must block until it has data", expected="bytes", actual=repr(count)
            )
        if count == 0:
            break
        filled += count
    return filled


def write_all(sink: ByteSink, view: memoryview) -> None:
    """Write all of ``view``, in several steps if necessary. Raises :class:`UnavailableError` if no bytes are
    written."""
    while len(view):
        count = sink.write(view)
        if count is None or not 0 < count <= len(view):
            raise UnavailableError(
                Reason.STORAGE,
                "the data could not be written",
                expected=f"1…{len(view)} bytes written",
                actual=repr(count),
            )
        view = view[count:]
