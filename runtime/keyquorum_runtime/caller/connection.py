"""The base of every connection to the coordinator. Every answer is :class:`UnverifiedValue`.

Each role decides only which failures are worth another attempt, and for how long.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable

import grpc
import grpc.aio

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_protos.v1.coordinator_pb2_grpc import ArtifactsStub
from keyquorum_runtime.rpc.errors import from_rpc_error, sent_status
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.turning_away import MAY_LEAVE_KEY, turned_away
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified
from keyquorum_runtime.tls.caller_tls import CallerTls

_SEARCH_PAUSE = 0.01
_MAX_SEARCH_STEPS = 32


class CoordinatorConnection(ABC):
    """Calls on one channel with mutual TLS."""

    def __init__(self, tls: CallerTls) -> None:
        self._tls = tls
        self.channel = tls.channel
        self.channel.changing_metadata = lambda: ((MAY_LEAVE_KEY, number),) if (number := tls.leavable) else ()
        self.artifacts = ArtifactsStub(tls.channel)

    @property
    @abstractmethod
    def _peer(self) -> str:
        """The coordinator's name and address, for errors."""

    @abstractmethod
    def backoff(self) -> Backoff:
        """The pauses between the attempts of one call."""

    @abstractmethod
    def transient(self, error: grpc.aio.AioRpcError) -> bool:
        """Whether to repeat the call."""

    async def close(self) -> None:
        await self._tls.close()

    def reached(self) -> None:
        """Note that the coordinator has answered."""
        self._tls.reached()

    def own_channel(self) -> grpc.aio.Channel:
        """A channel with a new connection, which may reach another coordinator at this address."""
        return self._tls.own_channel()

    def store_url(self, url: str) -> str:
        """A signed URL without a host means the host at which this caller reaches the coordinator."""
        from keyquorum_runtime.blocks.layout import SAME_HOST

        if not url.startswith(SAME_HOST):
            return url
        return f"http://{self._tls.address.rpartition(':')[0]}:{url.removeprefix(SAME_HOST)}"

    def decided(self, error: grpc.aio.AioRpcError) -> bool:
        """Whether the coordinator itself returned the error."""
        trailing = error.trailing_metadata() or ()
        decided = any(name == "grpc-status-details-bin" for name, _ in trailing)
        if decided:
            self.reached()
        return decided

    def error(self, error: grpc.aio.AioRpcError) -> KeyquorumError:
        """The typed error of a failed call. Later calls go to another coordinator if that may help."""
        self._leave_after(error)
        meant = from_rpc_error(error, self._peer)
        return self._tls.explain(meant if sent_status(error) else self._tls.name_proxy(meant))

    def fault(self, error: grpc.aio.AioRpcError) -> KeyquorumError:
        """Like :meth:`error`, but always an :class:`UnavailableError` if the call is to be repeated."""
        self._leave_after(error)
        meant = from_rpc_error(error, self._peer)
        if self.transient(error) and not isinstance(meant, UnavailableError):
            meant = UnavailableError(Reason.UNAVAILABLE, f"the connection to {self._peer} broke", actual=meant.actual)
        return self._tls.explain(meant)

    def _leave_after(self, error: grpc.aio.AioRpcError) -> None:
        if sent_status(error) is None:
            self._tls.unreached(error)
        elif connection := turned_away(error):
            self._tls.not_ready(connection)

    def _is_searching(self, error: grpc.aio.AioRpcError) -> bool:
        """Whether to repeat the call at once. The search has a limit, so a coordinator cannot keep a caller busy."""
        return self._tls.is_searching and bool(turned_away(error))

    async def pause(self, error: grpc.aio.AioRpcError, backoff: Backoff) -> None:
        """Wait before a failed call is repeated. Raises its typed error if it is not to be repeated."""
        meant = self.error(error)
        if self._is_searching(error):
            await asyncio.sleep(_SEARCH_PAUSE)
        elif not (self.transient(error) and await backoff.wait(meant.retry_after)):
            raise meant from None

    async def once[Request, Response](
        self, method: grpc.aio.UnaryUnaryMultiCallable[Request, Response], request: Request, *, timeout: float = 30.0
    ) -> UnverifiedValue[Response]:
        """Make a call without waiting for a coordinator that is offline. It is repeated only to find one that is
        ready, or at an address that it has not tried. Raises a typed error."""
        unreached: set[str] = set()
        steps = 0
        while True:
            address = self._tls.address
            steps += 1
            try:
                response = await method(request, timeout=timeout)
            except grpc.aio.AioRpcError as error:
                self.decided(error)
                meant = self.error(error)
                if error.code() is grpc.StatusCode.UNAVAILABLE and sent_status(error) is None:
                    unreached.add(address)
                    may_repeat = self._tls.address not in unreached
                else:
                    may_repeat = self._is_searching(error)
                if not may_repeat or steps >= _MAX_SEARCH_STEPS:
                    raise meant from None
            else:
                self.reached()
                return as_unverified(response)

    async def unary[Request, Response](
        self,
        method: grpc.aio.UnaryUnaryMultiCallable[Request, Response],
        request: Request,
        *,
        timeout: float = 30.0,
        waits: Callable[[KeyquorumError], None] = lambda error: None,
    ) -> UnverifiedValue[Response]:
        """Make a call, and repeat it while the connection fails. Raises a typed error.

        ``waits`` gets the reason for each repetition.
        """
        backoff = self.backoff()
        while True:
            try:
                response = await method(request, timeout=timeout)
            except grpc.aio.AioRpcError as error:
                await self.pause(error, backoff)
                waits(self.error(error))
            else:
                self.reached()
                return as_unverified(response)

    async def stream[Request, Response](
        self,
        method: grpc.aio.UnaryStreamMultiCallable[Request, Response],
        request: Request,
        *,
        timeout: float | None = None,
    ) -> AsyncGenerator[UnverifiedValue[Response]]:
        """Yield the responses of one call, which is not repeated. Raises :class:`grpc.aio.AioRpcError`, so that the
        caller can continue where the stream broke.

        Use it with :func:`contextlib.aclosing`, so that leaving the loop early ends the call.
        """
        call = method(request, timeout=timeout)
        try:
            async for response in call:
                self.reached()
                yield as_unverified(response)
        finally:
            call.cancel()
