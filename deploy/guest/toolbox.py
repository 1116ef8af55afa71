"""Runs the build's tools. Tools that write parts of the image come from pinned packages, and cannot see this
machine."""

from __future__ import annotations

import subprocess
from pathlib import Path

from keyquorum_core.errors import Reason, UnavailableError

_ENTER = 'mount --bind /dev/null "$0/dev/null" && exec chroot "$0" "$@"'
_ENVIRONMENT = ("PATH=/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C", "PYTHONHASHSEED=0", "SOURCE_DATE_EPOCH=0")


def run(*command: str | Path, next_step: str = "") -> str:
    """Return a program's output. Raises :class:`UnavailableError` if it is missing or fails."""
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, umask=0o022)
    except FileNotFoundError:
        raise UnavailableError(
            Reason.NOT_FOUND,
            f"{command[0]} is not installed",
            next_step="Install what docs/guides/worker/guest.md lists.",
        ) from None
    if done.returncode:
        raise UnavailableError(
            Reason.UNAVAILABLE, f"{command[0]} failed: {done.stderr.strip()[-2000:]}", next_step=next_step
        )
    return done.stdout


def run_inside(tools: Path, *command: str) -> str:
    """Run a program with ``tools`` as its root folder, without a network. This needs no privileges."""
    (tools / "dev").mkdir(exist_ok=True)
    (tools / "dev" / "null").touch()
    (tools / "tmp").mkdir(exist_ok=True)
    return run(
        *("unshare", "--map-root-user", "--mount", "--net", "env", "-i", *_ENVIRONMENT),
        *("sh", "-c", _ENTER, str(tools), *command),
        next_step="The build needs x86-64, free disk space, and root or user namespaces.",
    )
