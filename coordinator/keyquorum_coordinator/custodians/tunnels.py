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
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1.tunnels_pb2 import TunnelData
from keyquorum_runtime.listeners.tunnel import INSTANCE_BYTES, LocalSocket, copy_in, copy_out, streams_of, until_first

MAX_TUNNELS: Final = 16
"""Of each custodian."""
_WAIT_SECONDS: Final = 2.5  # for a tunnel; gRPC gives a connection 3 s
_EXPECTED_SECONDS: Final = 2.0  # after the start; a custodian tries to connect once a second


class _Tunnel:
    def __init__(self) -> None:
        self.ready = self.copying = False
        self.local: socket.socket | None = None
        self.taken = asyncio.Event()
        self.evicted = asyncio.Event()


class _Entrance:
    """One custodian's socket, and its tunnels with the newest last."""

    def __init__(self) -> None:
        self.name = LocalSocket()
        self.tunnels: list[_Tunnel] = []
        self._listener: socket.socket | None = None
        self._waiting: dict[socket.socket, asyncio.TimerHandle] = {}
        self._expected_until = 0.0

    def open(self) -> None:
        self._expected_until = time.monotonic() + _EXPECTED_SECONDS
        listener = self._listener = socket.socket(socket.AF_UNIX)
        listener.setblocking(False)
        listener.bind(self.name.path)
        listener.listen()
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def close(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None
            self.name.remove()
        for local in list(self._waiting):
            self._refuse(local)
        for tunnel in self.tunnels:
            tunnel.evicted.set()

    def match(self) -> None:
        """Give waiting connections the ready tunnels. An older tunnel may be dead, which takes 25 s to notice."""
        ready = [each for each in reversed(self.tunnels) if each.ready]
        for local, tunnel in zip(list(self._waiting), ready, strict=False):
            self._waiting.pop(local).cancel()
            tunnel.ready, tunnel.local = False, local
            tunnel.taken.set()

    def _accept(self, listener: socket.socket) -> None:
        try:
            local, _ = listener.accept()
        except OSError:  # gRPC tries again
            return
        # A missing custodian must not delay releases, so a connection waits only if a tunnel is expected.
        expected = self.tunnels or time.monotonic() < self._expected_until
        # Another process on this machine could use up the tunnels.
        if not (expected and _is_own(local)):
            local.close()
            return
        self._waiting[local] = asyncio.get_running_loop().call_later(_WAIT_SECONDS, self._refuse, local)
        self.match()

    def _refuse(self, local: socket.socket) -> None:
        self._waiting.pop(local).cancel()
        local.close()


class Tunnels:
    """The tunnels of the custodians that have no open port in ``roster``. ``arrived`` gets the id of a custodian that
    had no tunnel, and now has one."""

    def __init__(self, roster: Roster) -> None:
        self.arrived: Callable[[str], None] = lambda custodian: None
        self._entrances = {each.id: _Entrance() for each in roster.custodians if not each.has_port}
        self._instance = secrets.token_bytes(INSTANCE_BYTES)
        self._closed = False

    @property
    def custodians(self) -> tuple[str, ...]:
        return tuple(self._entrances)

    def target(self, custodian: str) -> str:
        """What gRPC connects to, in place of the custodian's address."""
        return self._entrances[custodian].name.target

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

    def start(self) -> None:
        for each in self._entrances.values():
            each.open()

    def close(self) -> None:
        self._closed = True
        for each in self._entrances.values():
            each.close()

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
            if tunnel.local is not None and not tunnel.copying:
                tunnel.local.close()

    async def _use(self, custodian: str, tunnel: _Tunnel, context: Any) -> None:
        await context.write(TunnelData(instance=self._instance))
        if not isinstance(await context.read(), TunnelData):
            return
        first = self.absence(custodian) is not None
        tunnel.ready = True
        self._entrances[custodian].match()
        if first:
            self.arrived(custodian)
        await tunnel.taken.wait()
        tunnel.copying = True
        async with streams_of(sock=tunnel.local) as (reader, writer):
            await until_first(copy_out(reader, context.write), copy_in(context.read, writer))


def _is_own(local: socket.socket) -> bool:
    """Whether this process made the connection. Other systems than Linux protect the socket by its file's mode."""
    if not hasattr(socket, "SO_PEERCRED"):
        return True
    found = local.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return bool(struct.unpack("3i", found)[0] == os.getpid())
