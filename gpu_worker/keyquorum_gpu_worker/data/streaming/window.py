"""Reads a data set's plaintext at any position. Only the blocks that were used last stay in memory."""

from __future__ import annotations

import bisect
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import CancelledError, Future, wait
from typing import Final

from keyquorum_core.datasets.body import plaintext_before

AHEAD: Final = 6
"""How many blocks are fetched before a reader that goes forward needs them, at first."""
_GROWTH: Final = 32  # after this many blocks in a row, it is one more
_MOST_AHEAD: Final = 12  # more than there are connections, so that the others go on while one is slow
_BEHIND: Final = 2
_KEPT: Final = 16
_LOOK_SECONDS: Final = 0.2
_NONE: Final = (0, memoryview(b""))


class AbandonedError(Exception):
    """No one waits for these bytes any more."""


class BlockWindow:
    """``load(index)`` starts to fetch, verify and decrypt a block. Any thread may read.

    A block that cannot be loaded is never reported to a reader: a program might skip the file, and so let the store
    choose the data that it sees. The read waits until the program is killed, which is up to whoever wrote ``load``.
    """

    def __init__(self, load: Callable[[int], Future[memoryview]], count: int, size: int) -> None:
        self._load, self._count, self.size = load, count, size
        self._blocks: OrderedDict[int, Future[memoryview]] = OrderedDict()
        self._reached: set[int] = set()
        """Those of the blocks that a reader has reached."""
        self._front, self._run, self._jumped = 0, 0, False
        """Where reading is, how many blocks in a row led there, and whether it has ever been somewhere else."""
        self._loading: set[Future[memoryview]] = set()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._latest = _NONE
        """Where the block of the last read begins, and its bytes. Most reads need nothing else."""
        self.stalled_seconds = 0.0
        """For how long any reader has waited for a block."""
        self._stalled_until = 0.0

    def read(self, offset: int, size: int, abandoned: Callable[[], bool]) -> list[memoryview]:
        """The bytes, in pieces. Raises :class:`AbandonedError` once ``abandoned`` says so, or after :meth:`close`."""
        start, block = self._latest
        if start <= offset < offset + size <= start + len(block):
            return [block[offset - start : offset - start + size]]
        pieces, end = [], min(offset + size, self.size)
        while offset < end:
            index = bisect.bisect_right(range(self._count), offset, key=plaintext_before) - 1
            start, block = plaintext_before(index), self._wait(self._block(index), abandoned)
            with self._lock:
                self._latest = _NONE if self._closed.is_set() else (start, block)
            pieces.append(block[offset - start : end - start])
            offset += len(pieces[-1])
        return pieces

    def close(self) -> None:
        """Stop loading, and forget all blocks."""
        with self._lock:
            self._closed.set()
            for block in self._loading.copy():
                block.cancel()
            self._blocks.clear()
            self._latest = _NONE

    def _block(self, index: int) -> Future[memoryview]:
        with self._lock:
            if self._closed.is_set():
                raise AbandonedError
            block = self._begin(index)
            ahead = self._reach(index)
            if index - 1 in self._blocks:
                for following in range(index + 1, min(index + 1 + ahead, self._count)):
                    if following in self._blocks or len(self._loading) <= ahead:
                        self._begin(following)
            # New memory is slower than the network, and a single pass has no use for old blocks.
            while len(self._blocks) > (_KEPT if self._jumped else ahead + 1 + _BEHIND):
                self._reached.discard(self._blocks.popitem(last=False)[0])
            return block

    def _reach(self, index: int) -> int:
        """Note that a reader is at this block. Returns how many further ones it may have in memory."""
        if index == self._front + 1:
            self._front, self._run = index, self._run + 1
        elif not self._front - 1 <= index <= self._front:  # the kernel's requests can overtake each other
            self._front, self._run, self._jumped = index, 0, True
        self._reached.add(index)
        readers = sum(each + 1 not in self._reached for each in self._reached)
        # Readers share the room. Otherwise each would push out the blocks that the others are about to read.
        return max(1, min(AHEAD + self._run // _GROWTH, _MOST_AHEAD, _KEPT // readers - 2))

    def _begin(self, index: int) -> Future[memoryview]:
        if index not in self._blocks:
            self._blocks[index] = block = self._load(index)
            self._loading.add(block)
            block.add_done_callback(self._loading.discard)
        self._blocks.move_to_end(index)
        return self._blocks[index]

    def _wait(self, block: Future[memoryview], abandoned: Callable[[], bool]) -> memoryview:
        while True:
            try:
                if (block.done() or self._stall(block)) and block.exception() is None:
                    return block.result()
            except CancelledError:
                pass
            if abandoned() or self._closed.wait(_LOOK_SECONDS if block.done() else 0):
                raise AbandonedError

    def _stall(self, block: Future[memoryview]) -> bool:
        """Wait a moment for a block. Returns whether it has come. Readers that wait at the same time count once."""
        began = time.monotonic()
        has_come = bool(wait([block], _LOOK_SECONDS).done)
        with self._lock:
            now = time.monotonic()
            self.stalled_seconds += now - max(began, self._stalled_until)
            self._stalled_until = now
        return has_come
