"""Makes a gRPC server accept calls with less work."""

from __future__ import annotations

import grpc.aio

__all__ = ["one_queue"]


def one_queue(server: grpc.aio.Server) -> grpc.aio.Server:
    """Let the server find each call's handler by its name. Call this before any service is added.

    Generated code adds each method twice: by name, and as a *registered* method with a queue of its own. After every
    call, gRPC for asyncio begins again to wait for all these queues. With dozens of methods, that costs more than the
    search by name."""
    server.add_registered_method_handlers = lambda *_, **__: None  # type: ignore[method-assign]
    return server
