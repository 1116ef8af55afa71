"""Refuses connections whose key exchange a quantum computer could break.

gRPC for Python cannot limit the groups of a handshake, so its servers refuse each call on such a connection. The hybrid
groups exist only in TLS 1.3.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Final

import grpc
import grpc.aio
from grpc_status import rpc_status

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_runtime.rpc.errors import to_status

_HYBRID: Final = "X25519MLKEM768"
_GROUP_PROPERTY: Final = "ssl_negotiated_key_exchange_group"


def require_hybrid(auth: Mapping[str, Sequence[bytes]]) -> None:
    """``auth`` is the ``auth_context()`` of a call. Raises :class:`RefusedError` (``UNSUPPORTED``)."""
    group = b"".join(auth.get(_GROUP_PROPERTY, ())).decode(errors="replace")
    # A recording of this connection could be decrypted later.
    if group != _HYBRID:
        raise RefusedError(
            Reason.UNSUPPORTED,
            # Other tools show only this message.
            "the connection has no post-quantum key exchange. For grpcurl, set GODEBUG=tlsmlkem=1",
            expected=f"TLS 1.3 with {_HYBRID}",
            actual=group or "unknown",
            next_step="Other clients need grpcio 1.83, OpenSSL 3.5 or Go 1.24, or later versions.",
        )


class HybridOnly(grpc.aio.ServerInterceptor):
    """For a server whose callers have no certificate. The others have the same check in their ``RpcGuard``."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        if (handler := await continuation(handler_call_details)) is None:
            return None
        kind = "_".join("stream" if it else "unary" for it in (handler.request_streaming, handler.response_streaming))
        make = getattr(grpc, f"{kind}_rpc_method_handler")
        return make(_checked(getattr(handler, kind)), handler.request_deserializer, handler.response_serializer)


def _checked(call: Callable[..., Any]) -> Callable[..., Any]:
    async def single(request: Any, context: Any) -> Any:
        await _abort_unless_hybrid(context)
        return await call(request, context)

    async def streaming(request: Any, context: Any) -> AsyncIterator[Any]:
        await _abort_unless_hybrid(context)
        async with aclosing(call(request, context)) as responses:
            async for response in responses:
                yield response

    return streaming if inspect.isasyncgenfunction(call) else single


async def _abort_unless_hybrid(context: Any) -> None:
    try:
        require_hybrid(context.auth_context())
    except RefusedError as error:
        status = rpc_status.to_status(to_status(error))
        context.set_trailing_metadata(status.trailing_metadata)
        await context.abort(status.code, status.details)
