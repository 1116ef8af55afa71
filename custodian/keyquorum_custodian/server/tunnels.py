"""Connects to the coordinators, and passes their connections to this custodian's listener (docs/spec/tunnels.md).

This module only copies bytes. The listener checks each connection and each call as if it came from the network.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

import grpc.aio

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1.tunnels_pb2 import TunnelData
from keyquorum_protos.v1.tunnels_pb2_grpc import TunnelsStub
from keyquorum_runtime.listeners.tunnel import (
    CHUNK,
    INSTANCE_BYTES,
    LocalSocket,
    copy_in,
    copy_out,
    streams_of,
    until_first,
)
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.system.logs import logger, report
from keyquorum_runtime.tls.certificates import name_of
from keyquorum_runtime.tls.connections import OWN_CONNECTION, connector
from keyquorum_runtime.tls.dialing import name_proxy
from keyquorum_runtime.tls.pairs import TlsSource, dns_name
from keyquorum_runtime.waiting import end_tasks, set_within

_MAX_COORDINATORS: Final = 16  # at each address
_MAX_IN_USE: Final = 8  # tunnels to each coordinator
_FIRST_PAUSE: Final = 0.1
_RETRY_SECONDS: Final = 1.0
_SEARCH_SECONDS: Final = 5.0
_GREETING_SECONDS: Final = 15.0
_FLUSH_SECONDS: Final = 1.0
_ENDED: Final = (grpc.aio.AioRpcError, KeyquorumError, asyncio.InvalidStateError)
_OPTIONS: Final = (("grpc.max_receive_message_length", CHUNK + 1024), *OWN_CONNECTION)


class TunnelDialer:
    """Keeps a tunnel ready at each coordinator of ``roster`` that answers at one of ``addresses``."""

    def __init__(self, addresses: tuple[str, ...], roster: Roster, identity: TlsSource) -> None:
        self.socket = LocalSocket()
        """The custodian's listener must listen here."""
        self.problems = dict.fromkeys(addresses, "not tried yet")
        """Why no coordinator is connected at an address. It has no entry while one is."""
        self._identity = identity
        self._cluster = roster.cluster
        self._roots = tuple(each.encode() for each in roster.coordinator_tls)
        self._names: dict[str, None] = {}
        for root in self._roots:
            with suppress(Exception):  # no coordinator can use a certificate without a name
                self._names[name_of(root)] = None
        self._found: dict[str, set[bytes]] = {each: set() for each in addresses}
        self._connected: set[bytes] = set()
        self._lost = {each: asyncio.Event() for each in addresses}
        self._tasks: set[asyncio.Task[None]] = set()
        self._in_use: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        for address in self._found:
            _spawn(self._search(address), self._tasks)

    def coordinators(self) -> dict[str, int]:
        """The number of connected coordinators at each address."""
        return {address: len(found & self._connected) for address, found in self._found.items()}

    async def close(self) -> None:
        """Call this after the listener has stopped. Its last answers are still sent."""
        if self._in_use:
            await asyncio.wait(self._in_use, timeout=_FLUSH_SECONDS)
        await end_tasks([*self._tasks, *self._in_use])
        self.socket.remove()

    async def _search(self, address: str) -> None:
        """Connect again and again, because a load balancer can have more coordinators at any time."""
        backoff = Backoff(first=_FIRST_PAUSE, longest=_SEARCH_SECONDS)
        lost = self._lost[address]
        # A caller must name its server, and the roster does not say which coordinator has which address.
        for name in itertools.cycle(self._names):
            lost.clear()
            self._found[address] &= self._connected
            try:
                # A coordinator can claim to be any number of coordinators.
                if len(self._found[address]) < _MAX_COORDINATORS and await self._attempt(address, name):
                    backoff.reset()
            except KeyquorumError as error:
                self._note(address, error)
            except Exception as error:
                report("connecting to a coordinator", secrets.token_hex(8), error)
            await asyncio.sleep(_FIRST_PAUSE)
            longest = _SEARCH_SECONDS if self.coordinators()[address] else _RETRY_SECONDS / len(self._names)
            await set_within(lost, min(backoff.next_pause(), longest))
            if lost.is_set():
                backoff.reset()

    async def _attempt(self, address: str, name: str) -> bool:
        """Returns whether it found a coordinator that was not connected. Raises :class:`KeyquorumError`."""
        connect = connector(address, dns_name(self._cluster, "coordinator", name), *_OPTIONS)
        channel, new = connect(self._identity.current(), self._roots), False
        try:
            call, instance = await _open(channel, address)
            self._found[address].add(instance)
            self.problems.pop(address, None)
            if new := instance not in self._connected:
                self._connected.add(instance)
                _spawn(self._serve(channel, call, instance, address), self._tasks)
                logger().info("connected to a coordinator", address=address)
        finally:
            if not new:
                await channel.close()
        return new

    async def _serve(self, channel: grpc.aio.Channel, call: Any, instance: bytes, address: str) -> None:
        """Keep one tunnel ready at one coordinator. All tunnels share a connection, so all reach the same one."""
        in_use: set[asyncio.Task[None]] = set()
        try:
            found = instance
            with suppress(*_ENDED):  # the next attempt says why
                while found == instance:
                    await call.write(TunnelData())
                    if not isinstance(first := await call.read(), TunnelData):
                        break
                    _spawn(self._carry(call, first.data), in_use, self._in_use)
                    # A coordinator could use up this process's descriptors.
                    if len(in_use) >= _MAX_IN_USE:
                        await asyncio.wait(in_use, return_when=asyncio.FIRST_COMPLETED)
                    call, found = await _open(channel, address)
            call.cancel()
        finally:
            self._connected.discard(instance)
            for each in (each for each, there in self._found.items() if instance in there):
                self._note(each, UnavailableError(Reason.UNAVAILABLE, f"the connection to {each} has ended"))
                self._lost[each].set()
            # A coordinator that stops takes no new tunnels, but still ends its calls.
            await channel.close(_GREETING_SECONDS if in_use and not _cancelled() else None)

    async def _carry(self, call: Any, first: bytes) -> None:
        async def answers(reader: asyncio.StreamReader) -> None:
            await copy_out(reader, call.write)
            await call.done_writing()
            await asyncio.sleep(_FLUSH_SECONDS)  # the coordinator ends the call when it has read everything

        try:
            with suppress(OSError, *_ENDED):
                async with streams_of(path=self.socket.path) as (reader, writer):
                    writer.write(first)
                    await until_first(answers(reader), copy_in(call.read, writer))
        finally:
            call.cancel()

    def _note(self, address: str, error: KeyquorumError) -> None:
        if self.coordinators()[address]:
            return
        proxy = error.details.get("proxy")
        text = " ".join(filter(None, (f"{error.message}.", proxy and f"The proxy is {proxy}.", error.next_step)))
        if self.problems.get(address) != text:
            logger().warning("no coordinator is connected", address=address, **error.as_dict())
        self.problems[address] = text


async def _open(channel: grpc.aio.Channel, address: str) -> tuple[Any, bytes]:
    """A new tunnel, and the coordinator's instance. Raises :class:`KeyquorumError`."""
    call, peer = TunnelsStub(channel).Carry(), f"the coordinator at {address}"
    try:
        async with asyncio.timeout(_GREETING_SECONDS):
            greeting = await call.read()
    except TimeoutError:
        raise name_proxy(UnavailableError(Reason.TIMEOUT, f"{peer} did not answer in time"), address) from None
    except grpc.aio.AioRpcError as error:
        raise name_proxy(from_rpc_error(error, peer), address) from None
    if not isinstance(greeting, TunnelData) or len(greeting.instance) != INSTANCE_BYTES:
        call.cancel()
        raise MalformedError(Reason.MALFORMED, f"{peer} did not begin the tunnel correctly")
    return call, greeting.instance


def _spawn(work: Coroutine[Any, Any, None], *groups: set[asyncio.Task[None]]) -> None:
    task = asyncio.create_task(work)
    for group in groups:
        group.add(task)
        task.add_done_callback(group.discard)


def _cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
