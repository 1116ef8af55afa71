"""The process of an executor's job that runs the calls, one after the other. keyquorum need not be installed there.

It gets its frames from :mod:`relay`. They are specified in docs/spec/channel.md.
"""

from __future__ import annotations

import enum
import mmap
import os
import signal
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from typing import Any

from . import variables
from .cuda_errors import has_fatal_error
from .inherited import SettingError, generators
from .inherited.comparison import PartsWantedError
from .program import describe, run
from .versions import imported_versions
from .writer import write_value

HEADER = struct.Struct(">BQQQ")
"""A frame's kind, its number, the size of its content, and in an answer the microseconds that the call took."""
NUMBER = struct.Struct(">Q")
LAST_CALL = "last-call"
"""The output file with the number of the last call that has begun."""
FATAL_CUDA_ERROR = 1
"""The number of a goodbye that has this cause."""
MAX_BYTES = 1 << 30
_JOINED_BYTES = 1 << 16


class FrameKind(enum.IntEnum):
    CALL = 1
    START = 2
    QUIT = 3
    VALUE = 4
    ERROR = 5
    GOODBYE = 6
    PART = 7
    FORGET = 8
    STOP = 9
    STOPPED = 10
    BEGUN = 11
    PRINTED = 12
    VERSIONS = 13
    BUFFER = 14
    WANTED = 15
    REFUSED = 16
    DRAWN = 17


Frame = tuple[FrameKind, list[Any]]
"""A frame's kind, and its content in pieces."""


def _value_frames(value: object) -> list[Frame]:
    """A frame for each large array, and then one with the pickle. They share their memory with the value."""
    pieces, buffers = write_value(value, variables.LARGE_BUFFER)
    if (size := sum(map(len, pieces + buffers))) > MAX_BYTES:
        raise OverflowError(f"the return value has {size} bytes, and the limit is {MAX_BYTES}. Return it in parts")
    return [*((FrameKind.BUFFER, [buffer]) for buffer in buffers), (FrameKind.VALUE, pieces)]


class CallServer:
    """The relay writes the number of a call into ``stopped`` before it interrupts that call with SIGINT."""

    def __init__(self, answers: int, stopped: mmap.mmap) -> None:
        self._answers = answers
        self._stopped = stopped
        self._running = 0
        self._started: list[Frame] = []
        self._module_count = 0
        self._versions = b""

    def serve(self, calls: int) -> None:
        """Returns when the relay closes the pipe."""
        with os.fdopen(calls, "rb") as reader:
            while header := reader.read(HEADER.size):
                kind, number, size, _ = HEADER.unpack(header)
                if kind == FrameKind.PART:
                    reader.readinto(content := variables.allocate(size))
                    variables.keep_part(number, content)
                    del content
                elif kind == FrameKind.FORGET:
                    variables.forget_part(number)
                else:
                    self._run(kind, number, reader.read(size))

    def _run(self, kind: int, number: int, content: bytes) -> None:
        began = time.perf_counter()
        # After a lost connection, the initializer has run already.
        answer = (kind == FrameKind.START and self._started) or self._answer(number, content, kind)
        drawn = generators.take_drawn()  # an initializer that changes a generator gives it a seed
        if kind == FrameKind.START and answer[0][0] != FrameKind.WANTED:
            self._started = answer
        elif drawn:
            answer.insert(0, (FrameKind.DRAWN, [drawn]))
        seconds = time.perf_counter() - began
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # the call can have closed or replaced it
                stream.flush()
        if len(sys.modules) != self._module_count:
            versions = imported_versions()
            self._module_count = len(sys.modules)
            if versions != self._versions:
                self._versions = versions
                self._send((FrameKind.VERSIONS, [versions]), 0, 0.0)
        if answer[-1][0] in (FrameKind.ERROR, FrameKind.STOPPED) and has_fatal_error():
            self._send((FrameKind.GOODBYE, []), FATAL_CUDA_ERROR, 0.0)  # before the relay can hand over another call
        for frame in answer:
            self._send(frame, number, seconds)

    def _answer(self, number: int, content: bytes, kind: int) -> list[Frame]:
        try:
            try:
                self._running = number
                self.interrupt()
                return _value_frames(run(content, may_ask=kind == FrameKind.START))
            finally:
                self._running = 0
        except PartsWantedError as wanted:
            return [(FrameKind.WANTED, list(map(NUMBER.pack, wanted.args)))]
        except SettingError as error:
            return [(FrameKind.REFUSED, [str(error).encode(errors="replace")])]
        except BaseException as error:
            return [(FrameKind.STOPPED, []) if self._is_stopped(number) else (FrameKind.ERROR, [describe(error)])]

    def interrupt(self, *signal_details: object) -> None:
        """A signal that comes after its call has ended must not hit the next one."""
        if self._running and self._is_stopped(self._running):
            self._running = 0
            raise KeyboardInterrupt

    def _is_stopped(self, number: int) -> bool:
        return self._stopped[:] == NUMBER.pack(number)

    def _send(self, answer: Frame, number: int, seconds: float) -> None:
        kind, pieces = answer
        size = sum(map(len, pieces))
        frame = [HEADER.pack(kind, number, size, int(seconds * 1e6)), *pieces]
        write_all(self._answers, deque([b"".join(frame)] if size < _JOINED_BYTES else frame))


def serve(calls: int, answers: int, stopped: mmap.mmap) -> None:
    server = CallServer(answers, stopped)
    signal.signal(signal.SIGINT, server.interrupt)
    server.serve(calls)


def write_all(descriptor: int, pieces: deque[Any]) -> None:
    """Takes each piece out of ``pieces``, so that its memory is freed when it is written."""
    while pieces:
        rest = memoryview(pieces.popleft())
        while rest:
            rest = rest[os.write(descriptor, rest) :]
