"""An executor's program: ``python -m keyquorum_calls.relay VERSION NAME:PORT IDLE_SECONDS show|hide``.

keyquorum need not be installed there. It holds the channel, and hands one call at a time to a second process
(:mod:`serving`). So it can stop a call, pass on what the call prints, and deliver all earlier answers after a crash.
The frames are in docs/spec/channel.md.

Invariant: a call's number is in the file ``LAST_CALL`` before the call begins.
"""

from __future__ import annotations

import mmap
import os
import select
import signal
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from typing import NamedTuple, NoReturn

from . import serving
from .program import require_python
from .serving import HEADER, LAST_CALL, NUMBER, FrameKind
from .variables import allocate

_STOP_SECONDS = 5.0
_FIRST_CONTACT_SECONDS = 120.0
_GOODBYE_SECONDS = 10.0
_PIECE = 1 << 20
_SMALL_PIECE = 1 << 16


class _Frame(NamedTuple):
    kind: int
    number: int
    pieces: deque[bytes | memoryview]
    """The header and the content."""


class _Frames:
    """Collects the frames of a stream. A frame that is cut short is never passed on."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._start = b""
        """The beginning of a header."""
        self._frame: _Frame | None = None
        self._missing = memoryview(b"")
        """The part of that frame's content which has not come yet."""

    def read(self) -> list[_Frame]:
        """Reads once, and returns the frames that are complete now. Raises :class:`EOFError`."""
        if self._frame is None:
            if not (data := os.read(self._descriptor, _SMALL_PIECE)):
                raise EOFError
            return self._split(self._start + data)
        if not (count := os.readv(self._descriptor, [self._missing])):
            raise EOFError
        if count < len(self._missing):
            self._missing = self._missing[count:]
            return []
        frame, self._frame = self._frame, None
        self._missing = memoryview(b"")
        return [frame]

    def _split(self, data: bytes) -> list[_Frame]:
        frames = []
        position = 0
        while len(data) - position >= HEADER.size:
            kind, number, size, _ = HEADER.unpack_from(data, position)
            piece = data[position : position + HEADER.size + size]
            position += len(piece)
            if missing := HEADER.size + size - len(piece):
                self._missing = allocate(missing)
                self._frame = _Frame(kind, number, deque([piece, self._missing]))
            else:
                frames.append(_Frame(kind, number, deque([piece])))
        self._start = data[position:]
        return frames


class _Relay:
    def __init__(self, idle_seconds: float, *, shows_output: bool) -> None:
        self._shows_output = shows_output
        self._idle_seconds = idle_seconds
        self._stopped = mmap.mmap(-1, NUMBER.size)
        calls, answers, stdout, stderr = (_pipe() for _ in range(4))
        self._child = os.fork()
        if not self._child:
            os.dup2(stdout[1], 1)
            os.dup2(stderr[1], 2)
            for descriptor in (calls[1], answers[0], *stdout, *stderr):
                os.close(descriptor)
            serving.serve(calls[0], answers[1], self._stopped)
            sys.exit(0)
        for descriptor in (calls[0], answers[1], stdout[1], stderr[1]):
            os.close(descriptor)
        self._calls = calls[1]
        self._answers = answers[0]
        self._printed = {stdout[0]: 1, stderr[0]: 2}
        self._last_call = os.open(
            os.path.join(os.environ["KEYQUORUM_OUTPUT"], LAST_CALL), os.O_WRONLY | os.O_CREAT, 0o644
        )
        os.pwrite(self._last_call, NUMBER.pack(0), 0)
        self._from_child = _Frames(self._answers)
        self._waiting: deque[_Frame] = deque()
        self._connection: socket.socket
        self._begun = 0
        self._is_running = False
        self._is_awaited = False
        """Whether the running call came over the present channel."""
        self._has_caller = False
        """Whether anything came over the present channel. Before that, no one reads it."""
        self._goodbye = 0
        """The cause, once the child has said that it can run no further call."""
        self._kill_at: float | None = None
        self._status: int | None = None
        """The exit code of the child, once it has ended."""

    def serve(self, connection: socket.socket) -> None:
        """Returns when the job should end. Raises :class:`OSError` or :class:`EOFError` if the channel breaks."""
        self._connection = connection
        self._waiting = deque(frame for frame in self._waiting if frame.kind in (FrameKind.PART, FrameKind.FORGET))
        self._is_awaited = self._has_caller = False
        self._send(FrameKind.BEGUN, self._begun)
        from_caller = _Frames(connection.fileno())
        active_at = time.monotonic()
        while self._hand_over():
            readable = select.select([connection.fileno(), self._answers, *self._printed], [], [], 0.25)[0]
            has_frames = connection.fileno() in readable
            for descriptor in self._printed.keys() & readable:
                self._pass_on_output(descriptor)
            if self._answers in readable:
                self._pass_on_answers()
            elif not has_frames:
                self._check_child(os.WNOHANG)  # a process that the call has forked can keep the pipe open
            if has_frames:
                for frame in from_caller.read():
                    self._has_caller = True
                    self._take(frame)
            now = time.monotonic()
            if self._kill_at is not None and now > self._kill_at and self._status is None:
                os.kill(self._child, signal.SIGKILL)
            if self._is_running or has_frames or self._answers in readable:
                active_at = now
            elif now - active_at > (self._idle_seconds if self._begun else _FIRST_CONTACT_SECONDS):
                break
        # No call that is waiting now will run. The caller ends the channel when it has read that.
        with suppress(OSError):
            if self._status is None:
                self._send(FrameKind.GOODBYE, self._goodbye)
            else:
                connection.shutdown(socket.SHUT_WR)
            connection.settimeout(_GOODBYE_SECONDS)
            while connection.recv(_PIECE):
                pass

    def exit(self) -> NoReturn:
        """End as the child does, so that the job's outcome names its signal or exit code."""
        os.close(self._calls)
        self._has_caller = False
        deadline = time.monotonic() + _GOODBYE_SECONDS
        while self._status is None and time.monotonic() < deadline:  # its exit handlers may print
            for descriptor in select.select(list(self._printed), [], [], 0.01)[0]:
                self._pass_on_output(descriptor)
            self._check_child(os.WNOHANG)
        status = self._status or 0
        os._exit(128 - status if status < 0 else status)

    def _take(self, frame: _Frame) -> None:
        if frame.kind != FrameKind.STOP:
            self._waiting.append(frame)
        elif self._is_running and frame.number == self._begun and self._status is None:
            self._stopped[:] = NUMBER.pack(frame.number)
            os.kill(self._child, signal.SIGINT)
            self._kill_at = self._kill_at or time.monotonic() + _STOP_SECONDS
        elif calls := [call for call in self._waiting if (call.kind, call.number) == (FrameKind.CALL, frame.number)]:
            self._waiting.remove(calls[0])
            self._send(FrameKind.STOPPED, frame.number)

    def _hand_over(self) -> bool:
        """Give the child the frames up to the next call. Returns whether the job goes on."""
        if self._goodbye and not self._is_running:
            return False
        while self._waiting and not self._is_running and self._status is None:
            kind, number, pieces = self._waiting.popleft()
            if kind == FrameKind.QUIT:
                return False
            if kind in (FrameKind.CALL, FrameKind.START):
                os.pwrite(self._last_call, NUMBER.pack(number), 0)
                self._begun = number
                self._is_running = self._is_awaited = True
            try:
                serving.write_all(self._calls, pieces)
            except BrokenPipeError:
                self._check_child(0)
        return self._status is None

    def _pass_on_answers(self) -> None:
        try:
            frames = self._from_child.read()
        except EOFError:
            self._check_child(0)
            return
        if goodbyes := [frame.number for frame in frames if frame.kind == FrameKind.GOODBYE]:
            self._goodbye = goodbyes[0]
            frames = [frame for frame in frames if frame.kind != FrameKind.GOODBYE]
        if any(frame.kind not in (FrameKind.VERSIONS, FrameKind.BUFFER, FrameKind.DRAWN) for frame in frames):
            self._is_running = False
            self._kill_at = None
            self._drain_output()
        for frame in frames:
            while frame.pieces and self._is_awaited:
                self._connection.sendall(frame.pieces.popleft())

    def _check_child(self, options: int) -> None:
        if self._status is None:
            child, status = os.waitpid(self._child, options)
            if child:
                self._status = os.waitstatus_to_exitcode(status)
                with suppress(OSError):
                    self._drain_output()

    def _drain_output(self) -> None:
        """One read empties a pipe."""
        for descriptor in select.select(list(self._printed), [], [], 0)[0]:
            self._pass_on_output(descriptor)

    def _pass_on_output(self, descriptor: int) -> None:
        stream = self._printed[descriptor]
        if not (data := os.read(descriptor, _PIECE)):
            del self._printed[descriptor]
            return
        serving.write_all(stream, deque([data]))
        if self._has_caller and self._shows_output:
            self._send(FrameKind.PRINTED, stream, data)

    def _send(self, kind: FrameKind, number: int, content: bytes = b"") -> None:
        self._connection.sendall(HEADER.pack(kind, number, len(content), 0) + content)


def _pipe() -> tuple[int, int]:
    import fcntl  # the program runs on Linux, but a client on Windows must be able to import this module

    ends = os.pipe()
    with suppress(OSError):  # a smaller pipe is only slower
        fcntl.fcntl(ends[0], fcntl.F_SETPIPE_SZ, _PIECE)
    return ends


def main() -> NoReturn:
    version, destination, idle_seconds, output = sys.argv[1:]
    require_python(version)
    name, port = destination.split(":")
    relay = _Relay(float(idle_seconds), shows_output=output == "show")
    while True:
        with socket.create_connection((name, int(port))) as connection, suppress(OSError, EOFError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            relay.serve(connection)
            break
    relay.exit()


if __name__ == "__main__":
    main()
