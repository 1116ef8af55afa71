"""Limits how many calls run at the same time, so that one kind of caller cannot lock out the others.

Each role has its own limit. Callers that wait for a job are counted separately, because they cost almost nothing.
An owner with few calls gets a place from a reserve, so that other owners cannot lock it out.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import grpc
import grpc.aio

from keyquorum_core.errors import RETRY_AFTER, Reason, UnavailableError
from keyquorum_runtime.rpc.guard import peer_of

_KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
_FEW = 16
"""An owner has few calls while it has less than the limit divided by this. The reserve is as large as the limit."""


class CallLimits(grpc.aio.ServerInterceptor):
    """The interceptor. Put it after the guard, which turns its errors into statuses.

    ``each`` is the limit for every role. ``separate`` has the limits of methods that do not count for the role.
    ``require`` is called with each method, and raises an error if it must not run now."""

    def __init__(self, each: int, separate: Mapping[str, int], *, require: Callable[[str], None]) -> None:
        self._require = require
        self._each = each
        self._separate = separate
        self._running: Counter[str] = Counter()
        self._of_caller: Counter[tuple[str, str]] = Counter()

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        handler: Any = await continuation(handler_call_details)
        if handler is None:
            return None
        kind = next(each for each in _KINDS if getattr(handler, each) is not None)
        return handler._replace(**{kind: self._limited(handler_call_details.method, getattr(handler, kind))})

    def running(self, *, but: str) -> int:
        """The number of calls, without those of one method that has a separate limit."""
        return self._running.total() - self._running[but]

    def _limited(self, method: str, call: Callable[..., Any]) -> Callable[..., Any]:
        async def single(request: Any, context: Any) -> Any:
            with self._place(method, context):
                return await call(request, context)

        async def streaming(request: Any, context: Any) -> AsyncIterator[Any]:
            with self._place(method, context):
                async for response in call(request, context):
                    yield response

        return streaming if inspect.isasyncgenfunction(call) else single

    @contextmanager
    def _place(self, method: str, context: Any) -> Iterator[None]:
        """Raises :class:`UnavailableError` (``QUOTA``) if there is no place for another call, and the errors of
        ``require``."""
        self._require(method)
        peer = peer_of(context)
        kind = method if method in self._separate else peer.role
        caller = kind, peer.name
        most = self._separate.get(method, self._each)
        has_few = peer.role == "owner" and self._of_caller[caller] < most // _FEW
        if self._running[kind] >= (2 * most if has_few else most):
            raise UnavailableError(
                Reason.QUOTA,
                "the coordinator has too many calls of this kind at the same time",
                expected=f"at most {most}",
                next_step="Try again in a few seconds",
                details={"kind": kind, RETRY_AFTER: "2"},
            )
        self._running[kind] += 1
        self._of_caller[caller] += 1
        try:
            yield
        finally:
            self._running[kind] -= 1
            self._of_caller[caller] -= 1
            if not self._of_caller[caller]:
                del self._of_caller[caller]
