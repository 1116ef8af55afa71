"""Checks who may call each RPC, and how errors are returned. Every gRPC server uses this interceptor.

Each RPC is listed with the roles that may call it. An RPC that is not listed is refused for all roles. A
:class:`KeyquorumError` becomes a gRPC status. Any other exception could contain secrets, so the caller only gets
``INTERNAL`` and the number of the log entry.
"""

from __future__ import annotations

import asyncio
import inspect
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import grpc
import grpc.aio
from grpc_status import rpc_status

from keyquorum_core.errors import RETRY_AFTER, KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_runtime.messages import known_fields
from keyquorum_runtime.rpc.errors import NOW_KEY, to_status
from keyquorum_runtime.rpc.key_exchange import require_hybrid

if TYPE_CHECKING:
    from keyquorum_core.changes.delegations import Delegation
    from keyquorum_core.crypto.signing import PublicIdentity

ANY_ROLE = frozenset({"*"})
ACTS_FOR_KEY = "keyquorum-for"
"""The metadata of a call that names the owner for which the caller acts."""
_RECHECK_SECONDS = 1.0
_SLOW_SECONDS = 1.0
_AFTER_SLOW_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class AuthenticatedPeer:
    """The authenticated caller, as named in the SPIFFE URI of its certificate."""

    cluster: str
    role: str
    name: str
    certificate: bytes = field(default=b"", repr=False, compare=False)
    """PEM."""
    actor: str = ""
    """The name in the certificate, if the caller acts for the owner ``name``."""
    delegation: Delegation | None = None
    """Its rights, if it acts as a delegate. ``team`` is then the owner's identity."""
    team: PublicIdentity | None = field(default=None, repr=False)


_acting: ContextVar[tuple[object, AuthenticatedPeer] | None] = ContextVar("acting", default=None)


def peer_of(context: grpc.aio.ServicerContext[Any, Any]) -> AuthenticatedPeer:
    """The caller as the guard has admitted it, or else as its certificate names it.

    Raises :class:`RefusedError` (``ROLE``) unless the certificate has exactly one valid SPIFFE URI, and the errors of
    :func:`require_hybrid`.
    """
    if (acting := _acting.get()) is not None and acting[0] is context:
        return acting[1]
    return _certified(context)


def _certified(context: grpc.aio.ServicerContext[Any, Any]) -> AuthenticatedPeer:
    auth = cast(Mapping[str, list[bytes]], context.auth_context())
    names = [san.decode("utf-8", "replace") for san in auth.get("x509_subject_alternative_name", [])]
    uris = [name for name in names if name.startswith("spiffe://")]
    if len(uris) != 1:
        raise RefusedError(
            Reason.ROLE, "the caller's certificate must have one SPIFFE URI", expected="1", actual=len(uris)
        )
    parts = uris[0].removeprefix("spiffe://").split("/")
    if len(parts) != 3 or not all(parts):
        raise RefusedError(
            Reason.ROLE, "the caller's SPIFFE URI is malformed", expected="spiffe://<cluster>/<role>/<name>"
        )
    require_hybrid(auth)
    return AuthenticatedPeer(parts[0], parts[1], parts[2], b"".join(auth.get("x509_pem_cert", [])))


def _acts_for(context: grpc.aio.ServicerContext[Any, Any]) -> str:
    return next((str(value) for key, value in context.invocation_metadata() or () if key == ACTS_FOR_KEY), "")


def _rights(peer: AuthenticatedPeer) -> object:
    """What services check when a call begins. A renewal of the delegation does not change it."""
    if (given := peer.delegation) is None:
        return None
    return peer.team, given.fingerprint, given.actions, given.keys, given.classifications, given.names


def _call_again(why: str) -> UnavailableError:
    return UnavailableError(Reason.UNAVAILABLE, why, next_step="Try again.", details={RETRY_AFTER: "1"})


class RpcGuard(grpc.aio.ServerInterceptor):
    """The interceptor. ``roles`` has the allowed roles for each method or service.

    A key of ``roles`` is ``/package.Service/Method``, or ``/package.Service/`` for all methods of a service.
    ``observe(method, reason)`` is called after each call, with an empty reason if it succeeded. ``report(method,
    reference, exception)`` is called for unexpected exceptions. ``admit`` can refuse a caller by raising an error.
    ``acting(peer, name, method)`` returns the caller as services see it, if it wants to act for the owner ``name``.
    Both are asked again during a stream, ``acting`` with ``is_open=True``. Of the methods with streams in both
    directions, this holds for those in ``watched``. ``screen(method, context)`` can refuse a permitted call.
    """

    def __init__(
        self,
        cluster: str,
        roles: Mapping[str, frozenset[str]],
        *,
        observe: Callable[[str, str], None] = lambda method, reason: None,
        report: Callable[[str, str, BaseException], None],
        admit: Callable[[AuthenticatedPeer], None] = lambda peer: None,
        acting: Callable[..., Awaitable[AuthenticatedPeer]] | None = None,
        watched: Collection[str] = (),
        screen: Callable[[str, Any], None] = lambda method, context: None,
    ) -> None:
        self._screen = screen
        self._watched = watched
        self._cluster = cluster
        self._roles = dict(roles)
        self._observe = observe
        self._report = report
        self._admit = admit
        self._acting = acting
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Later interceptors are asked once for each method. So they must do their checks inside its handler."""
        method = handler_call_details.method
        if method not in self._handlers and (handler := await continuation(handler_call_details)) is not None:
            self._handlers[method] = self._guarded(method, handler)
        return self._handlers.get(method)

    def _guarded(self, method: str, handler: grpc.RpcMethodHandler[Any, Any]) -> grpc.RpcMethodHandler[Any, Any]:
        if handler.response_streaming:
            streaming: Any = handler.stream_stream if handler.request_streaming else handler.unary_stream
            if not handler.request_streaming and inspect.isasyncgenfunction(streaming):
                streaming = partial(self._send_while_admitted, method, streaming)
            elif method in self._watched:
                streaming = partial(self._receive_while_admitted, method, streaming)
            wrapped = self._streaming(method, streaming)
            make = (
                grpc.stream_stream_rpc_method_handler
                if handler.request_streaming
                else grpc.unary_stream_rpc_method_handler
            )
        else:
            single = handler.stream_unary if handler.request_streaming else handler.unary_unary
            if handler.request_streaming:
                single = partial(self._receive_while_admitted, method, cast(Callable[..., Any], single))
            wrapped = self._single(method, cast(Callable[..., Any], single))
            make = (
                grpc.stream_unary_rpc_method_handler
                if handler.request_streaming
                else grpc.unary_unary_rpc_method_handler
            )
        parse = handler.request_deserializer
        return make(
            cast(Any, wrapped),
            request_deserializer=None if parse is None else partial(known_fields, parse),
            response_serializer=handler.response_serializer,
        )

    async def _check(self, method: str, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        service = method.rsplit("/", 1)[0] + "/"
        allowed = self._roles.get(method) or self._roles.get(service) or frozenset()
        peer = peer_of(context)
        if peer.cluster != self._cluster:
            raise RefusedError(
                Reason.ROLE, "the caller belongs to another cluster", expected=self._cluster, actual=peer.cluster
            )
        self._admit(peer)
        if self._acting is not None:
            peer = await self._acting(peer, _acts_for(context), method)
            _acting.set((context, peer))
        if "*" not in allowed and peer.role not in allowed:
            raise RefusedError(
                Reason.ROLE,
                f"role {peer.role!r} may not call {method}",
                expected=" or ".join(sorted(allowed)) or "no role",
                actual=peer.role,
            )
        self._screen(method, context)

    def _repeated_check(self, method: str, context: Any) -> Callable[[], Awaitable[None]]:
        """A check that the caller of an open stream still has its certificate, its name and its delegation."""
        peer, rights = _certified(context), _rights(peer_of(context))
        due = time.monotonic() + _RECHECK_SECONDS

        async def check() -> None:
            nonlocal due
            # This reads the database, which is too slow for each message.
            if self._acting is not None and (began := time.monotonic()) >= due:
                try:
                    present = await self._acting(peer, _acts_for(context), method, is_open=True)
                except UnavailableError as error:
                    raise _call_again(error.message) from None
                # Only the service knows whether narrower rights still cover the call.
                if _rights(present) != rights:
                    raise _call_again("the delegation has changed during this call")
                # A custodian that hangs makes each check slow, and could stall the stream for most of its time.
                now = time.monotonic()
                due = now + (_RECHECK_SECONDS if now - began < _SLOW_SECONDS else _AFTER_SLOW_SECONDS)
            self._admit(peer)

        return check

    async def _send_while_admitted(
        self, method: str, call: Callable[..., Any], request: Any, context: Any
    ) -> AsyncIterator[Any]:
        check = self._repeated_check(method, context)
        async with aclosing(call(request, context)) as responses:
            async for response in responses:
                # A thief could keep a stream open, and read on after its certificate was withdrawn.
                await check()
                yield response

    async def _receive_while_admitted(self, method: str, call: Callable[..., Any], requests: Any, context: Any) -> Any:
        check = self._repeated_check(method, context)

        async def admitted() -> AsyncIterator[Any]:
            async for request in requests:
                # A thief could open a stream early, and write or end it after its certificate was withdrawn.
                await check()
                yield request
                await check()  # the call may have waited for its turn
            await check()

        answer = asyncio.create_task(call(admitted(), context))
        try:
            while not (await asyncio.wait([answer], timeout=_RECHECK_SECONDS))[0]:
                await check()  # silent streams could block the thief's successor
            return answer.result()
        finally:
            answer.cancel()
            await asyncio.gather(answer, return_exceptions=True)

    async def _fail(self, method: str, error: Exception, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        if not isinstance(error, KeyquorumError):
            reference = secrets.token_hex(8)
            self._report(method, reference, error)
            error = KeyquorumError(Reason.INTERNAL, f"an unexpected error; see log entry {reference}")
        self._observe(method, str(error.reason))
        status = rpc_status.to_status(to_status(error))
        context.set_trailing_metadata((*(status.trailing_metadata or ()), (NOW_KEY, str(int(time.time())))))
        await context.abort(cast(grpc.StatusCode, status.code), cast(str, status.details))

    def _single(self, method: str, call: Callable[..., Any]) -> Callable[..., Any]:
        async def guarded(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
            try:
                await self._check(method, context)
                response = await call(request, context)
            except (grpc.aio.AbortError, grpc.aio.BaseError):
                raise
            except Exception as error:
                await self._fail(method, error, context)
                raise
            self._observe(method, "")
            return response

        return guarded

    def _streaming(self, method: str, call: Callable[..., Any]) -> Callable[..., Any]:
        yields = inspect.isasyncgenfunction(call)

        async def guarded(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[Any]:
            try:
                await self._check(method, context)
                if yields:
                    async for response in call(request, context):
                        yield response
                else:  # some servicers write through the context, for example that of grpcio-health-checking
                    await call(request, context)
            except (grpc.aio.AbortError, grpc.aio.BaseError):
                raise
            except Exception as error:
                await self._fail(method, error, context)
                raise
            self._observe(method, "")

        return guarded
