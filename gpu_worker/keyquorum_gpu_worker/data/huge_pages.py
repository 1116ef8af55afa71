"""Backs a large file in memory with huge pages, whatever the options of its tmpfs.

Allocating, mapping and freeing small pages takes as much CPU time as verifying and decrypting their bytes.
``MADV_COLLAPSE`` (Linux 6.1) keeps a file's content, so other threads may write to the file meanwhile.
"""

from __future__ import annotations

import ctypes
import mmap
from contextlib import suppress
from typing import Final

HUGE_PAGE: Final = 2 << 20
_SHARED_AT_ADDRESS: Final = mmap.MAP_SHARED | 0x10  # MAP_FIXED
_MADV_COLLAPSE: Final = 25

_libc = ctypes.CDLL(None)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_libc.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long)


def prefer_huge_pages(path: str, start: int, stop: int, size: int) -> None:
    """Allocate the huge pages that begin from ``start`` until ``stop``, in a file that will have ``size`` bytes.

    This is only advice. If the kernel does not follow it, writing allocates small pages, or reports the error."""
    pages = range(start + -start % HUGE_PAGE, min(stop, size - HUGE_PAGE + 1), HUGE_PAGE)
    if not pages:
        return
    length = len(pages) * HUGE_PAGE
    with suppress(OSError), open(path, "r+b", buffering=0) as file, mmap.mmap(-1, length + HUGE_PAGE) as room:
        for page in pages:  # the kernel skips a huge page that is empty, or ends after the file
            # On a ramfs, posix_fallocate would write a zero, perhaps over a byte that another thread has just written.
            if _libc.fallocate(file.fileno(), 0, page + HUGE_PAGE - 1, 1):
                return
        address = ctypes.addressof(ctypes.c_char.from_buffer(room))
        skipped = -address % HUGE_PAGE  # Python's mmap cannot choose an aligned address
        aligned = address + skipped
        if _libc.mmap(aligned, length, mmap.PROT_READ, _SHARED_AT_ADDRESS, file.fileno(), pages[0]) == aligned:
            room.madvise(_MADV_COLLAPSE, skipped, length)
