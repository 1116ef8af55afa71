"""Sends a stream of messages in one call, and keeps the refusal of a server that ends it early.

If a message is on its way when the server ends the call, ``grpc.aio`` replaces the server's status with an internal
error (https://github.com/grpc/grpc/issues/36066). A full store or a refusal would then look like a broken connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, cast

import grpc
import grpc.aio


async def answer_to[T](call: grpc.aio.StreamUnaryCall[Any, T], write: Callable[[], Awaitable[None]] | None = None) -> T:
    """The answer to a call that was just begun. ``write`` sends its messages, unless the call has an iterator.

    Raises :class:`grpc.aio.AioRpcError` with the server's status, and the errors of ``write``.
    """
    statuses: list[grpc.aio.AioRpcError] = []

    def note(_: object) -> None:  # called each time that the status is set
        code, trailing, details = _at_once(call.code()), _at_once(call.trailing_metadata()), _at_once(call.details())
        if code is not None and (trailing or code is not grpc.StatusCode.INTERNAL):
            statuses.append(grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing or grpc.aio.Metadata(), details))

    call.add_done_callback(note)
    try:
        if write is not None:
            with suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):  # the answer says why
                await write()
        return await call
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.INTERNAL and statuses and statuses[0].code() is not grpc.StatusCode.OK:
            raise statuses[0] from None
        raise
    finally:
        call.cancel()


def _at_once[T](asking: Coroutine[Any, Any, T]) -> T | None:
    """The result, if it needs no waiting. One turn of the event loop later, it may have been replaced."""
    try:
        asking.send(None)
    except StopIteration as done:
        return cast(T, done.value)
    asking.close()
    return None
