"""Limits how much of a data set's large files the kernel keeps during one pass over them.

A program that maps a model and copies it to a GPU needs each page once. Without a limit, the model would push all
other files out of the kernel's cache, and new memory is slower to fill than memory that was just used.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Final

PIECE_BYTES: Final = 16 << 20
_FEWEST_PIECES: Final = 16  # so that no reader loses what the kernel has read ahead for it


class PageCache:
    """Calls ``drop(file, offset)`` for the pieces that were read first, once more than ``room`` bytes were read.

    What the program then reads again stays, so nothing is fetched more than twice for this reason. Any thread may use
    it."""

    def __init__(self, room: int, drop: Callable[[int, int], object]) -> None:
        self._most, self._drop = max(_FEWEST_PIECES, room // PIECE_BYTES), drop
        self._kept: deque[tuple[int, int]] = deque()
        self._read: dict[tuple[int, int], int] = {}
        """The bytes that were read of each piece."""
        self._lock = threading.Lock()

    def note(self, file: int, file_size: int, offset: int, size: int) -> None:
        """The kernel gets these bytes of a file."""
        end = offset + size
        with self._lock:
            for start in range(offset - offset % PIECE_BYTES, end, PIECE_BYTES):
                count = min(end, start + PIECE_BYTES) - max(offset, start)
                self._add((file, start), count, min(PIECE_BYTES, file_size - start))

    def _add(self, piece: tuple[int, int], count: int, whole: int) -> None:
        before = self._read.get(piece, 0)
        self._read[piece] = before + count
        # Only a complete piece is dropped, because the kernel would wait for the reads of its other pages.
        if before < whole <= before + count:
            self._kept.append(piece)
            if len(self._kept) > self._most:
                self._drop(*self._kept.popleft())
