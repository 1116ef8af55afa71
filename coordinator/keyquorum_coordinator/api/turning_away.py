"""Ends the calls of callers that can go to another coordinator, while this one is not ready."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import aclosing
from functools import partial
from typing import Any

import grpc
import grpc.aio
from grpc_status import rpc_status

from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.turning_away import MAY_LEAVE_KEY, turning_away

_KINDS = ("unary_unary", "stream_unary", "unary_stream", "stream_stream")
_END = object()


class TurningAway(grpc.aio.ServerInterceptor):
    """The interceptor. Put it before the guard, whose checks would wait for a database that hangs.

    ``cause`` returns why the coordinator is not ready, or an empty string. Calls of the ``lasting`` methods are refused
    only at their start."""

    def __init__(self, cause: Callable[[], str], lasting: Collection[str]) -> None:
        self._cause = cause
        self._lasting = lasting
        self._running: set[asyncio.Timeout] = set()

    def interrupt(self) -> None:
        """Turn away the running calls, which may be waiting for what has failed. Callers can repeat every call."""
        running, self._running = self._running, set()
        for limit in running:
            limit.reschedule(0)

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        handler: Any = await continuation(handler_call_details)
        metadata = handler_call_details.invocation_metadata or ()
        connection = next((str(value) for key, value in metadata if key == MAY_LEAVE_KEY), "")
        if handler is None or not connection or (handler_call_details.method in self._lasting and not self._cause()):
            return handler
        kind = next(kind for kind in _KINDS if getattr(handler, kind) is not None)
        serve = getattr(handler, kind)

        async def single(request: Any, context: Any) -> Any:
            return await self._while_ready(partial(serve, request, context), connection, context)

        async def streaming(request: Any, context: Any) -> AsyncIterator[Any]:
            async with aclosing(serve(request, context)) as responses:
                step = partial(anext, responses, _END)
                while (response := await self._while_ready(step, connection, context)) is not _END:
                    yield response

        return handler._replace(**{kind: streaming if handler.response_streaming else single})

    async def _while_ready(self, step: Callable[[], Awaitable[Any]], connection: str, context: Any) -> Any:
        if not self._cause():
            limit = asyncio.timeout(None)
            try:
                async with limit:
                    self._running.add(limit)
                    return await step()
            except TimeoutError:
                if not limit.expired():
                    raise
            finally:
                self._running.discard(limit)
        refusal = turning_away(self._cause() or "it has just recovered", connection)
        return await context.abort_with_status(rpc_status.to_status(to_status(refusal)))
