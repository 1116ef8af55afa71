"""Tells systemd that a service is ready and what it does (sd_notify), and decides what a reload means."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from pathlib import Path

from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger


def notify_ready(status: str) -> None:
    """``status`` is a line for `systemctl status`. Without systemd, this does nothing."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return
    message = f"READY=1\nSTATUS={' '.join(status.split())}".encode(errors="replace")
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.settimeout(5)
            channel.sendto(message, "\0" + address[1:] if address[0] == "@" else address)
    except OSError as error:
        logger().warning("systemd could not be notified", why=str(error))


class ConfigWatch:
    """Remembers a configuration file as it is now. Raises ``NOT_FOUND`` or ``STORAGE``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._in_use = read_bytes(path, path.name)

    def must_reload(self, check: Callable[[], object]) -> bool:
        """Whether the file has changed, and ``check`` raises no error for it. A bad file must not stop a service."""
        try:
            if read_bytes(self._path, self._path.name) == self._in_use:
                notify_ready(f"reloaded; {self._path.name} is unchanged")
                return False
            check()
        except KeyquorumError as error:
            logger().error("reload refused; the earlier configuration stays in use", **error.as_dict())
            notify_ready(f"reload refused: {error.message}")
            return False
        logger().info("reloading", file=self._path.name)
        notify_ready(f"reloading {self._path.name}")
        return True
