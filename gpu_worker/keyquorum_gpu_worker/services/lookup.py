"""Reads a secret for a service's program: from the program's own files, or from the agent's socket."""

from __future__ import annotations

import os
import re
import socket
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_gpu_worker.services.settings import FOLDER, SOCKET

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
    try:  # A service's sandbox has neither the runtime package nor urllib3.
        with closing(HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(10)
            connection.sock.connect(place)
            connection.request("GET", path)
            with connection.getresponse() as response:
                if response.status in (200, 404):
                    return response.read() if response.status == 200 else None
        why = "its lease has expired"
    except (OSError, HTTPException) as error:
        why = getattr(error, "strerror", None) or type(error).__name__
    step = "Start `keyquorum-worker agent run`, or set KEYQUORUM_AGENT_SOCKET."
    raise UnavailableError(Reason.UNAVAILABLE, f"no agent serves secrets at {place}", actual=why, next_step=step)
