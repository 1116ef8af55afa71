"""Protects the memory of a process. Every process does this before it reads a secret."""

from __future__ import annotations

import ctypes
import os
import resource
import sys
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError

_PR_GET_DUMPABLE: Final = 3
_PR_SET_DUMPABLE: Final = 4


def harden() -> None:
    """Disable core dumps, and prevent other processes from reading the memory and environment of this one.

    Only processes with CAP_SYS_PTRACE can still read them (``PR_SET_DUMPABLE`` in prctl(2)). The protection ends when
    the process executes another program, so each program must call this itself.

    Raises :class:`UnavailableError`: ``UNSUPPORTED`` if the system is not Linux, and ``SANDBOX`` if the kernel refuses.
    The process must then not read any secrets.
    """
    if sys.platform != "linux":
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "the memory of a process cannot be protected on this operating system",
            expected="Linux",
            actual=sys.platform,
        )
    libc = ctypes.CDLL(None, use_errno=True)
    zero = ctypes.c_ulong(0)
    try:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if libc.prctl(_PR_SET_DUMPABLE, zero, zero, zero, zero) != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    except (OSError, ValueError) as error:
        raise _refused(error) from None
    if libc.prctl(_PR_GET_DUMPABLE, zero, zero, zero, zero) != 0:
        raise _refused("the kernel accepted the call, but did not apply it")


def _refused(why: object) -> UnavailableError:
    return UnavailableError(
        Reason.SANDBOX,
        "the memory of this process cannot be protected",
        expected="no core dumps, and no access for other processes",
        actual=why,
        next_step="Check the restrictions of this process: a seccomp filter may forbid prctl or setrlimit.",
    )
