"""Starts launchers. A worker starts one while it waits for a job, because Python needs a tenth of a second for that.

A launcher knows nothing until it gets its job, and is used only once. It ends when the worker does.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
from collections.abc import Sequence

from keyquorum_gpu_worker.jail.specification import PATH

__all__ = ["discard", "prepare", "take"]

Started = tuple[subprocess.Popen[bytes], socket.socket]
"""A launcher, and the socket for its reports."""

_waiting: list[Started] = []


def _start(descriptors: Sequence[int] = ()) -> Started:
    report_end, report_start = socket.socketpair()
    with report_start, contextlib.ExitStack() as on_error:
        on_error.callback(report_end.close)
        launcher = subprocess.Popen(
            [sys.executable, "-I", "-m", "keyquorum_gpu_worker.jail.launcher", str(report_start.fileno())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={"PATH": PATH, "LANG": "C.UTF-8"},
            cwd="/",
            pass_fds=(report_start.fileno(), *descriptors),
            start_new_session=True,
        )
        on_error.pop_all()
    return launcher, report_end


def prepare() -> None:
    """Start a launcher for the next job, unless one waits. Call this from a thread that lives as long as the worker."""
    if not _waiting:
        with contextlib.suppress(OSError):  # the job tries again, and reports the error
            _waiting.append(_start())


def take(descriptors: Sequence[int] = ()) -> Started:
    """A launcher that has these descriptors."""
    if _waiting and not descriptors and _waiting[0][0].poll() is None:
        return _waiting.pop()
    discard()
    return _start(descriptors)


def discard() -> None:
    """End the launcher that waits."""
    while _waiting:
        launcher, report = _waiting.pop()
        with launcher, report:
            launcher.kill()
