"""Opens a character device for ``ioctl`` calls and converts its errors."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from keyquorum_core.errors import UnavailableError
from keyquorum_gpu_worker.evidence.source import unavailable

Ioctl = Callable[[int, int, bytearray], None]
"""Takes a file descriptor, a request number and an argument that the kernel may change in place. Raises
:class:`OSError`."""
Exchange = Callable[[int, bytearray], None]
"""Like :data:`Ioctl`, but for an open device, without the file descriptor."""

_IOC_WRITE_READ = 3


def kernel_ioctl(descriptor: int, request: int, argument: bytearray) -> None:
    """Call ioctl(2)."""
    fcntl.ioctl(descriptor, request, argument, True)


def iowr(kind: int, number: int, size: int) -> int:
    """The request number ``_IOWR(kind, number, type)`` of include/uapi/asm-generic/ioctl.h, for x86 and arm64. ``size``
    is the type's size in bytes."""
    return _IOC_WRITE_READ << 30 | size << 16 | kind << 8 | number


class CharacterDevice:
    """The device at ``path``. ``next_step`` is the advice in its errors."""

    def __init__(self, path: Path, next_step: str, ioctl: Ioctl = kernel_ioctl) -> None:
        self.path = path
        self._next_step = next_step
        self._ioctl = ioctl

    @property
    def exists(self) -> bool:
        return self.path.exists()

    @contextmanager
    def opened(self) -> Iterator[Exchange]:
        """Open the device for the duration of the block. Raises :class:`UnavailableError` if this fails."""
        try:
            descriptor = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise self.failed("cannot be opened", error) from None
        try:
            yield lambda request, argument: self._ioctl(descriptor, request, argument)
        finally:
            os.close(descriptor)

    def failed(self, how: str, error: OSError) -> UnavailableError:
        return unavailable(
            f"the device {self.path.name} {how}",
            expected=f"{self.path}, readable and writable",
            actual=error.strerror or str(error),
            next_step=self._next_step,
        )
