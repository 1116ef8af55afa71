"""Connects a channel to the port of a service's command.

The command has the machine's network, so another owner's service could take its port. Under an agent that is root,
each command has a user of its own, and the kernel names the user of each listening socket.
"""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Final

from keyquorum_core.errors import Reason, RefusedError, UnavailableError

__all__ = ["connect_to_command"]

_TABLES: Final = ("/proc/net/tcp", "/proc/net/tcp6")
_LISTENING: Final = "0A"


async def connect_to_command(port: int, user: int | None) -> socket.socket:
    """``user`` is None for the agent's own. Raises ``UNAVAILABLE`` and ``SANDBOX``."""
    before = _listeners(port)
    local = socket.socket()
    try:
        local.setblocking(False)
        await asyncio.get_running_loop().sock_connect(local, ("127.0.0.1", port))
        # Another program could listen just for the moment of the connection.
        after = _listeners(port)
        if after != before or set(after.values()) != {os.geteuid() if user is None else user}:
            raise RefusedError(Reason.SANDBOX, f"another program than the service's listens on port {port}")
    except BaseException as error:
        local.close()
        if isinstance(error, OSError):
            raise UnavailableError(Reason.UNAVAILABLE, f"the service does not listen on 127.0.0.1:{port}") from None
        raise
    return local


def _listeners(port: int) -> dict[str, int]:
    """The user of each socket that listens on this port, by its inode."""
    found = {}
    for path in filter(os.path.exists, _TABLES):
        with open(path, encoding="ascii") as table:
            next(table)
            for line in table:
                _, address, _, state, _, _, _, user, _, inode, *_ = line.split()
                if state == _LISTENING and int(address.rpartition(":")[2], 16) == port:
                    found[inode] = int(user)
    return found
