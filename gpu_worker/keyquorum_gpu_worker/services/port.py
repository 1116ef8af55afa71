"""Connects a channel to the port of a service's command.

The command has the machine's network, so another owner's service could take its port. Under an agent that is root,
each command has a user of its own, and the kernel names the user of each listening socket.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from typing import Final

from keyquorum_core.errors import Reason, RefusedError, UnavailableError

_TABLES: Final = ("/proc/net/tcp", "/proc/net/tcp6")
_LISTENING: Final = "0A"
_START_SECONDS: Final = 120.0
_LOOK_SECONDS: Final = 0.25


class CommandPort:
    """The port of one command. ``user`` is None for the agent's own."""

    def __init__(self, port: int, user: int | None) -> None:
        self._port = port
        self._user = os.geteuid() if user is None else user
        self._reading = asyncio.Lock()
        self._next_reading: asyncio.Task[dict[str, int]] | None = None

    async def wait_for_listener(self, seconds: float | None = None) -> bool:
        """Wait while the command starts, and return whether it listens. By default, the wait ends when callers should
        rather learn that it does not."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds or _START_SECONDS):
                while not await self._present_listeners():  # noqa: ASYNC110 - the kernel has no event for this
                    await asyncio.sleep(_LOOK_SECONDS)
            return True
        return False

    async def connect(self) -> socket.socket:
        """Raises ``UNAVAILABLE`` and ``SANDBOX``."""
        before = await self._present_listeners()
        local = socket.socket()
        try:
            local.setblocking(False)
            await asyncio.get_running_loop().sock_connect(local, ("127.0.0.1", self._port))
            # Another program could listen just for the moment of the connection.
            after = await self._present_listeners()
            if after != before or set(after.values()) != {self._user}:
                raise RefusedError(Reason.SANDBOX, f"another program than the service's listens on port {self._port}")
        except BaseException as error:
            local.close()
            if isinstance(error, OSError):
                message = f"the service does not listen on 127.0.0.1:{self._port}"
                raise UnavailableError(Reason.UNAVAILABLE, message) from None
            raise
        return local

    async def _present_listeners(self) -> dict[str, int]:
        """Reading the tables takes about 10 ms. So callers share a reading, but only one that has not begun yet."""
        if self._next_reading is None:
            self._next_reading = asyncio.create_task(self._read())
        return await asyncio.shield(self._next_reading)

    async def _read(self) -> dict[str, int]:
        async with self._reading:
            self._next_reading = None
            return await asyncio.to_thread(_listeners, self._port)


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
