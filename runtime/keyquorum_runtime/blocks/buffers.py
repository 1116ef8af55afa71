"""Memory for blocks that is used again. The kernel needs longer for new pages than a block needs to be decrypted."""

from __future__ import annotations

import ctypes
import weakref
from typing import Final

from keyquorum_core.datasets.body import BLOCK_BYTES

__all__ = ["Buffers"]

_Block: Final = ctypes.c_char * BLOCK_BYTES


class Buffers:
    """Any thread may use it. It keeps as many buffers as were in use at one time."""

    def __init__(self) -> None:
        self._all: list[bytearray] = []
        self._free: list[bytearray] = []

    def take(self) -> memoryview:
        """A buffer of one block, with old content. It comes back when the last view of it is gone."""
        try:
            memory = self._free.pop()
        except IndexError:
            self._all.append(memory := bytearray(BLOCK_BYTES))
        lent = _Block.from_buffer(memory)
        weakref.finalize(lent, self._free.append, memory)
        return memoryview(lent).cast("B")

    def wipe(self) -> None:
        """Overwrite all buffers, also those that are in use."""
        for memory in self._all:
            ctypes.memset(_Block.from_buffer(memory), 0, BLOCK_BYTES)
