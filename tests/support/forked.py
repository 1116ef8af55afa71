"""Starts keyquorum's programs quickly: ``forked.Popen`` and ``forked.run`` work like those of :mod:`subprocess`.

A new interpreter needs one or two seconds to import a role, and the suite starts more than a thousand processes. So one
*parent* imports all roles once, and forks for each command. The result is an ordinary child of the test's process, with
its own memory, environment and exit status.

Use :mod:`subprocess` for tests of the start itself (imports, installed packages, another release), and for tests that
read a process's command line, environment or memory. The demo and ``test_installed.py`` start every role that way.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

_AT_START = {name: os.environ.get(name) for name in ("PYTHONPATH", "LD_PRELOAD")}
"""Variables that have an effect only when an interpreter starts."""
_PR_SET_CHILD_SUBREAPER = 36
_one_at_a_time = threading.Lock()


class Popen(subprocess.Popen):
    """Runs ``[python, "-m", module, …]``, ``[python, "-c", code, …]`` or a console script of this environment."""

    def __init__(
        self, args, *, stdin=None, stdout=None, stderr=None, cwd=None, env=None, text=False, start_new_session=False
    ):
        command = [os.fspath(each) for each in args]
        environment = {name: os.fspath(value) for name, value in (os.environ if env is None else env).items()}
        assert Path(command[0]).parent == Path(sys.executable).parent, f"{command[0]} is not of this environment"
        wanted = {"LD_PRELOAD": _AT_START["LD_PRELOAD"], **environment}  # `make test` preloads eatmydata
        assert all(wanted.get(name) == value for name, value in _AT_START.items()), "needs a new interpreter"
        # The base class always starts a program. This one ends at once, and the forked process takes its place.
        super().__init__(["/bin/true"], text=text)
        os.waitpid(self.pid, 0)
        self.args = args
        with ExitStack() as only_for_the_child:
            streams = []
            for number, (name, given) in enumerate({"stdin": stdin, "stdout": stdout, "stderr": stderr}.items()):
                if given == subprocess.PIPE:
                    read, write = os.pipe()
                    ours, theirs, mode = (write, read, "w") if name == "stdin" else (read, write, "r")
                    setattr(self, name, os.fdopen(ours, mode if text else mode + "b"))
                    only_for_the_child.callback(os.close, theirs)
                elif given == subprocess.DEVNULL:
                    theirs = os.open(os.devnull, os.O_RDWR)
                    only_for_the_child.callback(os.close, theirs)
                elif given == subprocess.STDOUT:
                    theirs = streams[1]
                elif given is None:
                    theirs = number
                else:
                    theirs = given if isinstance(given, int) else given.fileno()
                streams.append(theirs)
            request = [command, environment, os.path.abspath(cwd or "."), start_new_session]
            self.pid = _fork(json.dumps(request).encode(), streams)


def run(command, *, capture_output=False, timeout=None, check=False, **options):
    """Like :func:`subprocess.run`."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} if capture_output else {}
    with Popen(command, **pipes, **options) as process:
        try:
            output = process.communicate(timeout=timeout)
        except BaseException:
            process.kill()
            raise
    done = subprocess.CompletedProcess(command, process.returncode, *output)
    if check:
        done.check_returncode()
    return done


def _fork(request, streams):
    """Returns the id of a new child. The parent forks twice, and Linux gives the orphan to this process."""
    prctl = ctypes.CDLL(None).prctl
    ours, theirs = socket.socketpair()
    with _one_at_a_time, ours:
        parent = _parent()
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
        try:
            with theirs:
                socket.send_fds(parent, [b"!"], [theirs.fileno(), *streams])
            assert parent.recv(1), "the parent of forked processes has ended"
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))
        ours.sendall(request)
        ours.shutdown(socket.SHUT_WR)
        return int(ours.recv(16))


@functools.cache
def _parent():
    """Starts the parent, and returns the connection to it. The parent ends when this connection is closed."""
    ours, theirs = socket.socketpair()
    environment = {name: value for name, value in {**os.environ, **_AT_START}.items() if value is not None}
    with theirs:
        command = [sys.executable, "-m", "tests.support.processes.forked_parent"]
        root = Path(__file__).parents[2]
        process = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, cwd=root, env=environment)
    atexit.register(process.wait)
    atexit.register(ours.close)
    return ours
