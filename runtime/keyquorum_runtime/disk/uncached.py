"""Writes bulk bytes past the kernel's cache. Finding and filling its pages takes longer than receiving the bytes."""

from __future__ import annotations

import errno
import mmap
import os
import sys
from contextlib import suppress
from typing import BinaryIO, Final

PAGE: Final = 4096
_LEAST: Final = 1 << 20


def aligned_memory(size: int) -> memoryview:
    """Memory that begins at a page. It takes no room until it is written."""
    memory = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
    if sys.platform == "linux":
        with suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(memory)


def write_uncached(file: BinaryIO, data: bytes | memoryview) -> None:
    """Write all of ``data`` at the file's position. The caller must still sync. Raises :class:`OSError`.

    The cache is used for small data, for the last part of a page, where the system has no other way, and unless both
    the position and the memory begin at a page."""
    view = memoryview(data)
    if sys.platform == "linux" and len(view) >= _LEAST:
        import fcntl

        file.flush()
        flags, at = fcntl.fcntl(file, fcntl.F_GETFL), file.tell()
        try:
            fcntl.fcntl(file, fcntl.F_SETFL, flags | os.O_DIRECT)
            count = os.pwrite(file.fileno(), view[: len(view) - len(view) % PAGE], at)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            count = 0
        finally:
            fcntl.fcntl(file, fcntl.F_SETFL, flags)
        file.seek(at + count)
        view = view[count:]
    file.write(view)
