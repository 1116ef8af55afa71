"""The gRPC server at the coordinator's main port, which can make its callers connect again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import grpc.aio

from keyquorum_coordinator.server.availability import Availability
from keyquorum_core.errors import UnavailableError
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import set_within

_SHORT_CONNECTIONS: Final = {"grpc.max_connection_age_ms": 3_000}
_BRIEF_SECONDS: Final = 1.0
_OLD_CALLS_SECONDS: Final = 30 * 86400.0

_log = logger()


class MainPort:
    """``open_server`` returns a server with more options at an address, and its port. Raises its errors.

    gRPC closes connections only when their server stops, or at an age that is fixed for the server. So this replaces
    the server. The old one tells its callers to connect again (GOAWAY), and completes their running calls.
    """

    def __init__(
        self, address: str, open_server: Callable[[str, Mapping[str, int]], tuple[grpc.aio.Server, int]]
    ) -> None:
        self._open_server = open_server
        self._server, port = open_server(address, {})
        self.address = f"{address.rpartition(':')[0]}:{port}"
        self._draining: dict[asyncio.Task[None], grpc.aio.Server] = {}

    async def start(self) -> None:
        await self._server.start()

    async def stop(self, grace: float) -> None:
        """Give all running calls ``grace`` seconds. End :meth:`close_connections_while_unready` first."""
        await asyncio.gather(*(server.stop(grace) for server in {self._server, *self._draining.values()}))
        await asyncio.gather(*self._draining)

    async def close_connections_while_unready(self, availability: Availability) -> None:
        """A load balancer moves only new connections, and notices later than this coordinator. So connections are
        closed again every few seconds, until the coordinator is ready. Runs until it is cancelled."""
        await availability.is_ready.wait()
        while True:
            await availability.is_unready.wait()
            if not await set_within(availability.is_ready, _BRIEF_SECONDS):
                await self._replace(_SHORT_CONNECTIONS)
                await availability.is_ready.wait()
                await self._replace({})

    async def _replace(self, options: Mapping[str, int]) -> None:
        draining = asyncio.create_task(self._server.stop(_OLD_CALLS_SECONDS))
        self._draining[draining] = self._server
        draining.add_done_callback(self._draining.pop)
        backoff = Backoff(first=0.02, longest=1.0)
        while True:
            await backoff.wait()  # gRPC frees the port in the background
            try:
                server, _ = self._open_server(self.address, options)
            except UnavailableError as error:
                _log.error("coordinator.not_listening", **error.as_dict())
            else:
                self._server = server
                await asyncio.shield(server.start())
                return
