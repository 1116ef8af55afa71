"""Finds and runs the real programs that scripts/interop_programs.sh installs.

A program gets only the variables that its test names: no credentials, proxies or configuration of the user.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from keyquorum_runtime.listeners.ports import choose_port

_USER_CACHE = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
CACHE = Path(os.environ.get("KEYQUORUM_PROGRAMS") or Path(_USER_CACHE) / "keyquorum" / "programs")
PATH = f"{CACHE / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
PATIENCE = 180  # seconds; only a failure waits that long
# An orchestrator's Python finds keyquorum behind its own packages.
FIND_KEYQUORUM = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"


def program(name):
    """The path of a program. Skips the test without it."""
    found = shutil.which(name, path=PATH)
    if found is None:
        pytest.skip(f"{name} is not installed; scripts/interop_programs.sh tells why")
    return found


def environment(home, **variables):
    return {"PATH": PATH, "HOME": str(home), "LANG": "C.UTF-8", "AWS_EC2_METADATA_DISABLED": "true", **variables}


def free_port():
    """A port that no outgoing connection can take before its program listens there."""
    return choose_port()


def until(check, what, seconds=PATIENCE):
    """Calls ``check`` until it returns something true, and returns that. An OSError counts as "not yet"."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if last := check():
                return last
        except OSError as error:
            last = error
        assert time.monotonic() < deadline, f"waited in vain for {what}: {last!r}"
        time.sleep(0.2)


@contextmanager
def running(name, *arguments, folder, ready=None, **variables):
    """Runs a server in ``folder`` until the block ends. Waits for ``ready()``. The log is ``folder/NAME.log``."""
    command, log = [program(name), *map(str, arguments)], folder / f"{name}.log"
    with log.open("ab") as output:
        process = subprocess.Popen(
            command,
            cwd=folder,
            env=environment(folder, **variables),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )

    def started():
        assert process.poll() is None, f"{name} ended:\n{log.read_text(errors='replace')[-3000:]}"
        return ready is None or ready()

    try:
        until(started, f"{name} (see {log})")
        yield process
    finally:
        process.kill()
        process.wait()
