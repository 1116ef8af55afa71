"""Makes a gRPC server accept calls with less work."""

from __future__ import annotations

from collections.abc import Iterable

import grpc.aio


def one_queue(server: grpc.aio.Server) -> grpc.aio.Server:
    """A view of the server. For services that are added through it, the server finds each call's handler by its name.

    Generated code adds each method twice: by name, and as a *registered* method with a queue of its own. After every
    call, gRPC for asyncio begins again to wait for all these queues. With dozens of methods, that costs more than the
    search by name."""
    return _OneQueue(server)


class _OneQueue(grpc.aio.Server):
    def __init__(self, server: grpc.aio.Server) -> None:
        self._server = server

    def add_registered_method_handlers(self, service_name: str, method_handlers: object) -> None:
        """Adds nothing: the server already has these methods by name."""

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        self._server.add_generic_rpc_handlers(tuple(generic_rpc_handlers))

    def add_insecure_port(self, address: str) -> int:
        return self._server.add_insecure_port(address)

    def add_secure_port(self, address: str, server_credentials: grpc.ServerCredentials) -> int:
        return self._server.add_secure_port(address, server_credentials)

    async def start(self) -> None:
        await self._server.start()

    async def stop(self, grace: float | None) -> None:
        await self._server.stop(grace)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        return await self._server.wait_for_termination(timeout)
