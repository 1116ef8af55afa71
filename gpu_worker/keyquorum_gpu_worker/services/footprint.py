"""Keeps the agent's memory small."""

from __future__ import annotations

import ctypes
import gc
from contextlib import suppress

_M_MMAP_THRESHOLD, _M_ARENA_MAX = -3, -8  # mallopt(3)


def prepare() -> None:
    """Call this before the keeper starts, and before the large libraries are imported."""
    with suppress(AttributeError):  # otherwise glibc keeps the blocks of a download, once for each thread
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 256 << 10)
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)
    gc.freeze()  # so that agent and keeper continue to share their pages


def return_memory() -> None:
    """Return the memory that a download or a renewal has used to the system."""
    gc.collect()
    with suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
