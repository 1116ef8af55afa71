"""Memory for blocks that is used again. The kernel needs longer for new pages than a block needs to be decrypted."""

from __future__ import annotations

import ctypes
import mmap
import weakref
from contextlib import suppress
from typing import Final

from keyquorum_core.datasets.body import BLOCK_BYTES

_Block: Final = ctypes.c_char * BLOCK_BYTES
_HUGE_PAGES_FROM: Final = 4 << 30  # they make each pass quicker, but a virtual machine needs long to provide them


class Buffers:
    """Any thread may use it. It keeps as many buffers as were in use at one time.

    ``passing`` is the number of bytes that will pass through them, if that is known."""

    def __init__(self, passing: int = 0) -> None:
        self._huge_pages = passing >= _HUGE_PAGES_FROM
        self._all: list[mmap.mmap] = []
        self._free: list[mmap.mmap] = []

    def take(self) -> memoryview:
        """A buffer of one block, with old content. It comes back when the last view of it is gone."""
        try:
            memory = self._free.pop()
        except IndexError:
            # A bytearray would touch all of its pages now, while no other thread may run.
            self._all.append(memory := mmap.mmap(-1, BLOCK_BYTES, access=mmap.ACCESS_COPY))
            if self._huge_pages:
                with suppress(AttributeError, OSError):  # only Linux has them, and not every kernel
                    memory.madvise(mmap.MADV_HUGEPAGE)
        lent = _Block.from_buffer(memory)
        weakref.finalize(lent, self._free.append, memory)
        return memoryview(lent).cast("B")

    def wipe(self) -> None:
        """Overwrite all buffers, also those that are in use, and :meth:`release` them."""
        for memory in self._all:
            ctypes.memset(_Block.from_buffer(memory), 0, BLOCK_BYTES)
        self.release()

    def release(self) -> None:
        """Return the memory to the system; a buffer that is in use follows with its last view.

        Their user is often part of a cycle, which the garbage collector would find only many jobs later."""
        self._all.clear()
        self._free.clear()
        self._free = []  # buffers that are in use come back to the old list
