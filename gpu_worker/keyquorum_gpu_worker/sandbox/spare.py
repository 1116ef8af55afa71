"""Starts launchers. Python needs a tenth of a second for that, so a worker that runs many jobs keeps a *template*.

The template is a launcher that never gets a job. It forks a copy of itself for each job, which becomes a child of the
worker. So it holds nothing of any job, and nothing of one job reaches the next. It ends when the worker does.

The copy for the next job is made while the worker waits for that job. No other job runs during its life.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import IO

from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.sandbox.launcher import TEMPLATE
from keyquorum_gpu_worker.sandbox.specification import PATH

_ANSWER_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Launcher:
    """A child of this process that waits for its job. Close its three ends, and call ``ended`` when it is gone."""

    pid: int
    spec: IO[bytes]
    log: IO[bytes]
    report: socket.socket
    ended: Callable[[], object] = lambda: None


_templates: list[tuple[subprocess.Popen[bytes], socket.socket]] = []
_copies: list[Launcher] = []


def _start(arguments: Sequence[object], stdin: int, stdout: int, kept: Sequence[int]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-I", "-m", "keyquorum_gpu_worker.sandbox.launcher", *map(str, arguments)],
        stdin=stdin,
        stdout=stdout,
        stderr=subprocess.STDOUT,
        env={"PATH": PATH, "LANG": "C.UTF-8"},
        cwd="/",
        pass_fds=kept,
        start_new_session=True,
    )


def prepare() -> None:
    """Start the template, unless it runs. Call this only between jobs."""
    if _templates and _templates[0][0].poll() is None:
        return
    discard()
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_error:  # the job tries again, and reports the error
        here, there = socket.socketpair(type=socket.SOCK_SEQPACKET)
        on_error.callback(here.close)
        with there:
            template = _start([there.fileno(), TEMPLATE], subprocess.DEVNULL, subprocess.DEVNULL, [there.fileno()])
        _templates.append((template, here))
        on_error.pop_all()


def prepare_copy() -> None:
    """Have the template make the next job's launcher now. This blocks. Call it only between jobs."""
    if _copies or not _templates:
        return
    kernel.set_subreaper(True)
    try:
        _copies.append(_launcher(_copy))
    except (OSError, ValueError):  # it was stopped or killed
        discard()
    finally:
        kernel.set_subreaper(False)


def has_copy() -> bool:
    """Whether a copy waits, and was neither stopped nor killed."""
    changes = os.WEXITED | os.WSTOPPED | os.WNOHANG | os.WNOWAIT
    try:
        return any(os.waitid(os.P_PID, copy.pid, changes) is None for copy in _copies)
    except ChildProcessError:  # it was collected elsewhere
        return False


def _discard_copy() -> None:
    while _copies:
        copy = _copies.pop()
        with copy.spec, copy.log, copy.report, contextlib.suppress(ChildProcessError):
            if os.waitpid(copy.pid, os.WNOHANG)[0] == 0:  # so its number is still its own
                os.kill(copy.pid, signal.SIGKILL)
                os.waitpid(copy.pid, 0)


def take(descriptors: Sequence[int] = ()) -> Launcher:
    """A launcher that has these descriptors. This process must be a subreaper. Raises :class:`OSError`."""
    if has_copy() and not descriptors:
        return _copies.pop()
    _discard_copy()  # this job could stop it, and so spoil the next job
    if _templates and not descriptors:
        try:
            return _launcher(_copy)
        except (OSError, ValueError):  # it was stopped or killed
            discard()

    def start(stdin: int, stdout: int, report: int) -> tuple[int, Callable[[], object]]:
        process = _start([report], stdin, stdout, [report, *descriptors])
        return process.pid, process.poll

    return _launcher(start)


def _launcher(start: Callable[[int, int, int], tuple[int, Callable[[], object]]]) -> Launcher:
    with contextlib.ExitStack() as theirs, contextlib.ExitStack() as ours:
        stdin, spec = _pipe(theirs, ours)
        log, stdout = _pipe(ours, theirs)
        report, reporting = socket.socketpair()
        ours.enter_context(report)
        pid, ended = start(stdin.fileno(), stdout.fileno(), theirs.enter_context(reporting).fileno())
        ours.pop_all()
    return Launcher(pid, spec, log, report, ended)


def _pipe(reader: contextlib.ExitStack, writer: contextlib.ExitStack) -> tuple[IO[bytes], IO[bytes]]:
    out, into = os.pipe()
    return reader.enter_context(os.fdopen(out, "rb")), writer.enter_context(os.fdopen(into, "wb"))


def _copy(*ends: int) -> tuple[int, Callable[[], object]]:
    control = _templates[0][1]
    control.settimeout(_ANSWER_SECONDS)
    socket.send_fds(control, [b"."], ends)
    # In any order: the copy's process ID, and a 0 from the template when the copy has become a child of this process.
    done, pid = sorted(int(control.recv(16)) for _ in range(2))
    if done or pid <= 0:
        raise ValueError(pid)
    return pid, lambda: None


def discard() -> None:
    """End the template, and its waiting copy."""
    _discard_copy()
    while _templates:
        template, control = _templates.pop()
        with template, control:
            template.kill()
