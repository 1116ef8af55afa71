"""Reads a secret for a service's program: from the program's own files, or from the agent's socket."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_gpu_worker.services.settings import FOLDER, SOCKET
from keyquorum_runtime.web.blocking import request

_MAX_BYTES: Final = 1 << 30
_NAME: Final = re.compile(r"\w[\w.-]{0,63}((/\w[\w.-]{0,63}){2})?", re.ASCII)


def resource_path(name: str) -> str:
    """The path of a secret in the HTTP interface."""
    return "/cdh/resource/" + (name if "/" in name else f"keyquorum/secret/{name}")


def read_secret(name: str) -> bytes:
    """See :func:`keyquorum_gpu_worker.secret`."""
    if _NAME.fullmatch(name):
        if folder := os.environ.get("KEYQUORUM_SECRETS"):
            with suppress(FileNotFoundError, IsADirectoryError, NotADirectoryError):
                return Path(folder, name).read_bytes()
        elif value := ask(resource_path(name)):
            return value
    raise StateError(Reason.NOT_FOUND, f"there is no secret {name!a}", next_step="Its owner must list it in [secrets].")


def ask(path: str) -> bytes | None:
    """The agent's answer, or None if it does not know the path. Raises :class:`UnavailableError`."""
    place = os.environ.get("KEYQUORUM_AGENT_SOCKET") or str(FOLDER / SOCKET)
    try:
        url = f"http://localhost{path}"
        response = request("GET", url, seconds=10, max_bytes=_MAX_BYTES, direct=True, unix_socket=place)
        if response.status in (200, 404):
            return response.body if response.status == 200 else None
        why = "its lease has expired"
    except UnavailableError as error:
        why = str(error.actual)
    step = "Start `keyquorum-worker agent run`, or set KEYQUORUM_AGENT_SOCKET."
    raise UnavailableError(Reason.UNAVAILABLE, f"no agent serves secrets at {place}", actual=why, next_step=step)
