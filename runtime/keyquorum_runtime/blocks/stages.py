"""Overlaps the steps that a bundle, a result or a checkpoint passes through, such as hashing and writing.

One digest covers such an artifact or each of its files, so a step cannot be divided among threads. But each step can
have a thread of its own, while the caller encrypts or decrypts the next piece.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Final, Self

from keyquorum_core.encoding.streams import ByteSource, fill

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_INLINE_BYTES: Final = 1 << 20  # to start threads takes longer than to process so few bytes
_PIECE_BYTES: Final = 2 << 20
_PIECES: Final = 4


class ParallelStages:
    """A sink that passes all bytes to each of the ``stages``, in order. A stage must use all that it gets.

    Use it in a ``with`` block. When that ends, the stages have finished and its memory is overwritten. An error of a
    stage is raised by a later write, or at that end."""

    def __init__(self, *stages: Callable[[memoryview], object]) -> None:
        self.size = 0
        """The number of bytes so far."""
        self._stages = stages
        self._cpu_seconds = [0.0] * len(stages)
        self._threads: list[ThreadPoolExecutor] = []
        self._buffers: list[memoryview] = []
        self._running: deque[tuple[memoryview, list[Future[None]]]] = deque()
        self._piece, self._filled = memoryview(b""), 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self._send()
                while self._running:
                    self._finish_oldest()
        finally:
            for thread in self._threads:
                thread.shutdown(cancel_futures=True)
            for buffer in self._buffers:
                buffer[:] = bytes(len(buffer))

    @property
    def cpu_seconds(self) -> float:
        """The CPU time of the stages' own threads."""
        return sum(self._cpu_seconds)

    def write(self, data: ReadableBuffer, /) -> int:
        left = memoryview(data).cast("B")
        count = len(left)
        self.size += count
        if self.size <= _INLINE_BYTES:
            for stage in self._stages:
                stage(left)
            return count
        while left:
            room = self._room()[: len(left)]
            room[:], left = left[: len(room)], left[len(room) :]
            self._filled += len(room)
        return count

    def copy_from(self, source: ByteSource, size: int) -> None:
        """Pass on the next ``size`` bytes of ``source``, or fewer if it ends."""
        if self.size + size <= _INLINE_BYTES:
            self._buffers.append(buffer := memoryview(bytearray(size)))
            self.write(buffer[: fill(source, buffer)])
            return
        while size and (count := fill(source, self._room()[:size])):
            self._filled += count
            self.size += count
            size -= count

    def _room(self) -> memoryview:
        if self._filled == len(self._piece):
            self._send()
            if len(self._running) == _PIECES:
                self._piece = self._finish_oldest()
            else:
                self._piece = memoryview(bytearray(_PIECE_BYTES))
                self._buffers.append(self._piece)
        return self._piece[self._filled :]

    def _send(self) -> None:
        if self._filled:
            self._threads = self._threads or [ThreadPoolExecutor(1, "stage") for _ in self._stages]
            data, self._filled = self._piece[: self._filled], 0
            steps = [thread.submit(self._run, number, data) for number, thread in enumerate(self._threads)]
            self._running.append((self._piece, steps))

    def _run(self, number: int, data: memoryview) -> None:
        self._stages[number](data)
        self._cpu_seconds[number] = time.thread_time()

    def _finish_oldest(self) -> memoryview:
        piece, steps = self._running.popleft()
        for step in steps:
            step.result()
        return piece
