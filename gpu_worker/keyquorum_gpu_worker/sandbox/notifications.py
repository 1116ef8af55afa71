"""Receives the system calls that a job's filter hands to its supervisor, and answers them (seccomp_unotify(2)).

A job can change its memory and its descriptors while a call waits. So a call is handed back to the kernel only if the
kernel's own checks decide about it. Everything else the supervisor does itself, with its own copy of the arguments.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import select
import signal
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from keyquorum_gpu_worker.sandbox import kernel, seccomp

_RECEIVE, _SEND, _IS_VALID, _ADD_DESCRIPTOR, _SET_FLAGS = 0xC0502100, 0xC0182101, 0x40082102, 0x40182103, 0x40082104
_CONTINUE, _ADD_AND_SEND, _WAKE_ON_THIS_CPU = 1, 2, 1
_NOTIFICATION = struct.Struct("=QIIiIQ6Q")
_PAGE = 4096


@dataclass(frozen=True, slots=True)
class SystemCall:
    """One waiting system call. It gets exactly one answer."""

    listener: int
    identifier: int
    thread: int
    arguments: tuple[int, ...]

    def integer(self, position: int) -> int:
        """An argument of C's type ``int``."""
        return ctypes.c_int(self.arguments[position]).value

    def read(self, address: int, size: int) -> bytes:
        data = kernel.read_memory(self.thread, address, size)
        self._require_waiting()
        return data

    def path(self, position: int) -> str:
        """The text to which an argument points. It is empty if it cannot be read."""
        address = self.arguments[position]
        try:
            data = self.read(address, _PAGE - address % _PAGE)  # the next page may not exist
            if b"\0" not in data:
                data += self.read(address + len(data), _PAGE)
        except OSError:
            return ""
        return os.fsdecode(data.partition(b"\0")[0])

    def write(self, position: int, data: bytes) -> None:
        """Fill the buffer to which an argument points."""
        self._require_waiting()
        kernel.write_memory(self.thread, self.arguments[position], data)

    def succeed(self, value: int = 0) -> None:
        self._send(value, 0, 0)

    def fail(self, code: int) -> None:
        self._send(0, -code, 0)

    def hand_back(self) -> None:
        """Let the kernel do the call, with the job's own rights."""
        self._send(0, 0, _CONTINUE)

    def give(self, descriptor: int, flags: int) -> None:
        """Answer with a copy of ``descriptor``. Of ``flags``, only O_CLOEXEC counts."""
        request = struct.pack("=QIIII", self.identifier, _ADD_AND_SEND, descriptor, 0, flags & os.O_CLOEXEC)
        fcntl.ioctl(self.listener, _ADD_DESCRIPTOR, bytearray(request))

    def _send(self, value: int, error: int, flags: int) -> None:
        with contextlib.suppress(FileNotFoundError):  # a signal has interrupted the call
            fcntl.ioctl(self.listener, _SEND, bytearray(struct.pack("=QqiI", self.identifier, value, error, flags)))

    def _require_waiting(self) -> None:
        # Otherwise the thread may have ended, and its number may belong to another process.
        fcntl.ioctl(self.listener, _IS_VALID, struct.pack("=Q", self.identifier))


Handler = Callable[[SystemCall], None]
"""Answers a call. If it raises :class:`OSError`, the call fails with that error."""


def serve(listener: int, handlers: Mapping[str, Handler]) -> None:
    """Answer calls until the job has ended. The keys of ``handlers`` are names of system calls."""
    by_number = {seccomp.supervised_number(name): handler for name, handler in handlers.items()}
    with contextlib.suppress(OSError):  # only faster, from Linux 6.6 on
        fcntl.ioctl(listener, _SET_FLAGS, _WAKE_ON_THIS_CPU)
    waiting = select.poll()
    waiting.register(listener, select.POLLIN)
    while not waiting.poll()[0][1] & select.POLLHUP:
        received = bytearray(_NOTIFICATION.size)
        try:
            fcntl.ioctl(listener, _RECEIVE, received)
        except (FileNotFoundError, InterruptedError):
            continue
        identifier, thread, _, number, _, _, *arguments = _NOTIFICATION.unpack(received)
        call = SystemCall(listener, identifier, thread, tuple(arguments))
        try:
            by_number[number](call)
        except OSError as error:
            call.fail(error.errno or errno.EINVAL)
        except (ValueError, OverflowError, struct.error):
            call.fail(errno.EINVAL)


def available() -> bool:
    """Whether this process can answer the calls of its children. A child process tries it.

    It needs Linux 5.14, the right to read a child's memory, and no other supervisor above it.
    """
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            kernel.no_new_privileges()
            kernel.prctl(kernel.PR_SET_DUMPABLE, 1)  # as after exec
            listener = seccomp.install(gpu=False, metadata=True, sockets=False, supervised=("listen",))
            try:
                SystemCall(listener, 0, 0, ()).give(listener, 0)
            except FileNotFoundError:  # no such call; older kernels refuse the request itself
                os.write(writing, b"y")
                signal.pause()
        finally:
            os._exit(0)
    os.close(writing)
    try:
        return bool(os.read(reading, 1) and kernel.read_memory(child, id(_NOTIFICATION), 1))
    except OSError:
        return False
    finally:
        os.close(reading)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
