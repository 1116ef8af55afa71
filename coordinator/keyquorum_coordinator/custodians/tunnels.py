"""The coordinator's end of the tunnels from custodians without an open port (docs/spec/tunnels.md).

Each such custodian has a local socket here. The coordinator calls it like any custodian's address, with the same mutual
TLS. Each connection to the socket takes one of the tunnels that the custodian keeps ready.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1.tunnels_pb2 import TunnelData
from keyquorum_runtime.listeners.tunnel import CHUNK, INSTANCE_BYTES, LocalSocket, copy_in, copy_out, until_first

__all__ = ["MAX_TUNNELS", "Tunnels"]

MAX_TUNNELS: Final = 16
"""Of each custodian."""
_WAIT_SECONDS: Final = 2.5  # for a tunnel; gRPC gives a connection 3 s
_EXPECTED_SECONDS: Final = 2.0  # after the start; a custodian tries to connect once a second

_Local = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class _Tunnel:
    def __init__(self) -> None:
        self.ready = False
        self.local: _Local | None = None
        self.taken = asyncio.Event()
        self.evicted = asyncio.Event()


class _Entrance:
    """One custodian's socket, and its tunnels with the newest last."""

    def __init__(self) -> None:
        self.socket = LocalSocket()
        self.server: asyncio.Server | None = None
        self.tunnels: list[_Tunnel] = []
        self.changed = asyncio.Event()

    def ready(self) -> _Tunnel | None:
        # An older one may belong to a connection that is dead, which takes up to 25 s to notice.
        return next((each for each in reversed(self.tunnels) if each.ready), None)


class Tunnels:
    """The tunnels of the custodians that have no open port in ``roster``. ``arrived`` gets the id of a custodian that
    had no tunnel, and now has one."""

    def __init__(self, roster: Roster) -> None:
        self.arrived: Callable[[str], None] = lambda custodian: None
        self._entrances = {each.id: _Entrance() for each in roster.custodians if not each.has_port}
        self._instance = secrets.token_bytes(INSTANCE_BYTES)
        self._expected_until = 0.0
        self._closed = False

    @property
    def custodians(self) -> tuple[str, ...]:
        return tuple(self._entrances)

    def target(self, custodian: str) -> str:
        """What gRPC connects to, in place of the custodian's address."""
        return self._entrances[custodian].socket.target

    def absence(self, custodian: str) -> KeyquorumError | None:
        """The error for a custodian that has no open port, and no tunnel either."""
        if custodian not in self._entrances or any(each.ready or each.local for each in self._of(custodian)):
            return None
        return UnavailableError(
            Reason.UNAVAILABLE,
            f"{custodian} has no open port, and is not connected to this coordinator",
            next_step="Its admin sees the cause in `keyquorum-custodian status`.",
        )

    def _of(self, custodian: str) -> list[_Tunnel]:
        return self._entrances[custodian].tunnels

    async def start(self) -> None:
        self._expected_until = time.monotonic() + _EXPECTED_SECONDS
        for each in self._entrances.values():
            each.server = await asyncio.start_unix_server(partial(self._connect, each), each.socket.path, limit=CHUNK)

    def close(self) -> None:
        self._closed = True
        for entrance in self._entrances.values():
            if entrance.server is not None:
                entrance.server.close()
                entrance.socket.remove()
            for tunnel in entrance.tunnels:
                tunnel.evicted.set()
            entrance.changed.set()

    async def carry(self, custodian: str, context: Any) -> None:
        """Serve one call of an authenticated custodian. Raises :class:`KeyquorumError`."""
        entrance = self._entrances.get(custodian)
        if entrance is None:
            raise RefusedError(Reason.ROSTER, "the roster does not name the caller as a custodian without a port")
        if self._closed:
            raise UnavailableError(Reason.UNAVAILABLE, "the coordinator is stopping")
        # One custodian must not use up the room of the others. Its oldest tunnel is the most likely to be dead.
        if len(entrance.tunnels) >= MAX_TUNNELS:
            entrance.tunnels.pop(0).evicted.set()
        tunnel = _Tunnel()
        entrance.tunnels.append(tunnel)
        try:
            await until_first(self._use(custodian, tunnel, context), tunnel.evicted.wait())
        finally:
            with suppress(ValueError):
                entrance.tunnels.remove(tunnel)
            entrance.changed.set()
            if tunnel.local is not None:
                tunnel.local[1].close()

    async def _use(self, custodian: str, tunnel: _Tunnel, context: Any) -> None:
        await context.write(TunnelData(instance=self._instance))
        if not isinstance(await context.read(), TunnelData):
            return
        first = self.absence(custodian) is not None
        tunnel.ready = True
        self._entrances[custodian].changed.set()
        if first:
            self.arrived(custodian)
        await tunnel.taken.wait()
        if tunnel.local is not None:
            await until_first(copy_out(tunnel.local[0], context.write), copy_in(context.read, tunnel.local[1]))

    async def _connect(self, entrance: _Entrance, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Give a local connection a tunnel, or close it."""
        tunnel = None
        try:
            # Another process on this machine could use up the tunnels.
            if _is_own(writer):
                with suppress(TimeoutError):
                    async with asyncio.timeout(_WAIT_SECONDS):
                        tunnel = await self._ready(entrance)
        finally:
            if tunnel is None:
                writer.close()
        if tunnel is not None:
            tunnel.ready, tunnel.local = False, (reader, writer)
            tunnel.taken.set()

    async def _ready(self, entrance: _Entrance) -> _Tunnel | None:
        """Waits only if a tunnel is expected, so that a missing custodian delays no release."""
        while (found := entrance.ready()) is None and not self._closed:
            if not entrance.tunnels and time.monotonic() > self._expected_until:
                break
            entrance.changed.clear()
            await entrance.changed.wait()
        return found


def _is_own(writer: asyncio.StreamWriter) -> bool:
    """Whether this process made the connection. Other systems than Linux protect the socket by its file's mode."""
    if not hasattr(socket, "SO_PEERCRED"):
        return True
    found = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return bool(struct.unpack("3i", found)[0] == os.getpid())
