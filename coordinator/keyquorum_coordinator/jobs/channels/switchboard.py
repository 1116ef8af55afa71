"""Joins the stream of a caller with that of a worker which waits for it (docs/spec/channel.md).

The coordinator only copies messages. It holds one at a time for each direction, so a slow end slows the other one.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from contextlib import suppress
from typing import Any, Final

import grpc.aio

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_protos.v1.channels_pb2 import ChannelData
from keyquorum_runtime.listeners.tunnel import until_first

_WAIT_SECONDS: Final = 0.5  # the worker may wait at another coordinator, so the caller soon tries again
_GONE: Final = (grpc.aio.BaseError, RuntimeError)  # what gRPC raises for a stream that has ended


class _Waiting:
    """A worker's stream. ``caller`` gets the stream that it is joined with."""

    def __init__(self, context: Any) -> None:
        self.context = context
        self.connection: str = context.peer()
        self.caller: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.ended = asyncio.Event()


class Switchboard:
    """The workers that wait at this coordinator, by the id of their job or service."""

    def __init__(self, stopping: asyncio.Event) -> None:
        self._stopping = stopping
        self._waiting: dict[str, dict[str, deque[_Waiting]]] = {}
        """The streams of each target, by the connection of their agent. The first agent has the next turn."""
        self._callers: dict[str, deque[asyncio.Future[_Waiting]]] = {}

    async def accept(self, target: str, context: Any) -> None:
        """Serve a worker's call until its channel has ended."""
        worker = _Waiting(context)

        async def serve() -> None:
            await _copy(context, await worker.caller)

        callers = [each for each in self._callers.get(target, ()) if not each.done()]
        if callers:
            callers[0].set_result(worker)
        else:
            self._waiting.setdefault(target, {}).setdefault(worker.connection, deque()).append(worker)
        try:
            await until_first(serve(), worker.ended.wait(), self._stopping.wait())
        finally:
            worker.ended.set()
            self._forget_worker(target, worker)

    def dismiss(self) -> None:
        """End the streams that have no caller, so that their workers can wait at another coordinator."""
        waiting, self._waiting = self._waiting, {}
        for agents in waiting.values():
            for worker in itertools.chain(*agents.values()):
                worker.ended.set()

    async def connect(self, target: str, context: Any) -> None:
        """Serve a caller. The agents of a service take turns. Raises ``UNAVAILABLE`` if no worker waits here."""
        worker = await self._next_worker(target)

        async def serve() -> None:
            with suppress(*_GONE):
                await worker.context.write(ChannelData())
                await _copy(context, worker.context)

        try:
            if not worker.caller.cancelled():
                worker.caller.set_result(context)
                await until_first(serve(), worker.ended.wait())
        finally:
            worker.ended.set()

    async def _next_worker(self, target: str) -> _Waiting:
        if agents := self._waiting.get(target):
            connection = next(iter(agents))
            agents[connection] = agents.pop(connection)
            worker = agents[connection][-1]  # the oldest spare stream is about to expire
            self._forget_worker(target, worker)
            return worker
        arrival: asyncio.Future[_Waiting] = asyncio.get_running_loop().create_future()
        self._callers.setdefault(target, deque()).append(arrival)
        try:
            await asyncio.wait([arrival], timeout=_WAIT_SECONDS)
        except asyncio.CancelledError:
            if arrival.done():
                arrival.result().ended.set()
            raise
        finally:
            _forget(self._callers, target, arrival)
        if not arrival.done():
            raise UnavailableError(Reason.UNAVAILABLE, f"no worker of {target} waits at this coordinator")
        return arrival.result()

    def _forget_worker(self, target: str, worker: _Waiting) -> None:
        if agents := self._waiting.get(target):
            _forget(agents, worker.connection, worker)
            if not agents:
                del self._waiting[target]


async def _copy(source: Any, sink: Any) -> None:
    with suppress(*_GONE):
        while isinstance(message := await source.read(), ChannelData):
            await sink.write(message)


def _forget(queues: dict[str, deque[Any]], key: str, entry: object) -> None:
    with suppress(KeyError, ValueError):
        queues[key].remove(entry)
        if not queues[key]:
            del queues[key]
