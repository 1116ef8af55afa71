"""Runs the image's system programs, and waits for devices."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable

from keyquorum_core.errors import Reason, UnavailableError

BUSYBOX = "/usr/sbin/busybox"
_PATIENCE = 30


def run(*command: str, failure: str, next_step: str, secret_input: str = "") -> str:
    """Return a program's output. Raises :class:`UnavailableError` with the message ``failure``."""
    done = subprocess.run(command, input=secret_input, capture_output=True, text=True, errors="replace")
    if done.returncode:
        # The host reads the console, and a program can repeat its input in an error.
        said = f"status {done.returncode}" if secret_input else done.stderr.strip()[-500:]
        raise UnavailableError(Reason.UNAVAILABLE, failure, actual=f"{command[0]}: {said}", next_step=next_step)
    return done.stdout


def wait_for[T](look: Callable[[], list[T]]) -> list[T]:
    """What ``look`` finds, or nothing after half a minute. Drivers find their devices in the background."""
    deadline = time.monotonic() + _PATIENCE
    while not (found := look()) and time.monotonic() < deadline:
        time.sleep(0.2)
    return found
