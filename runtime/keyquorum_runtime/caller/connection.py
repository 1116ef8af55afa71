"""The base of every connection to the coordinator. Every answer is :class:`UnverifiedValue`.

Each role decides only which failures are worth another attempt, and for how long.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable

import grpc
import grpc.aio

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_protos.v1.coordinator_pb2_grpc import ArtifactsStub
from keyquorum_runtime.rpc.errors import from_rpc_error, sent_status
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified
from keyquorum_runtime.tls.caller_tls import CallerTls


class CoordinatorConnection(ABC):
    """Calls on one channel with mutual TLS."""

    def __init__(self, tls: CallerTls) -> None:
        self._tls = tls
        self.channel = tls.channel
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
        """The typed error of a failed call."""
        meant = from_rpc_error(error, self._peer)
        return self._tls.explain(meant if sent_status(error) else self._tls.name_proxy(meant))

    def fault(self, error: grpc.aio.AioRpcError) -> KeyquorumError:
        """Like :meth:`error`, but always an :class:`UnavailableError` if the call is to be repeated."""
        meant = from_rpc_error(error, self._peer)
        if self.transient(error) and not isinstance(meant, UnavailableError):
            meant = UnavailableError(Reason.UNAVAILABLE, f"the connection to {self._peer} broke", actual=meant.actual)
        return self._tls.explain(meant)

    async def pause(self, error: grpc.aio.AioRpcError, backoff: Backoff) -> None:
        """Wait before a failed call is repeated. Raises its typed error if it is not to be repeated."""
        meant = self.error(error)
        if not (self.transient(error) and await backoff.wait(meant.retry_after)):
            raise meant from None

    async def once[Request, Response](
        self, method: grpc.aio.UnaryUnaryMultiCallable[Request, Response], request: Request, *, timeout: float = 30.0
    ) -> UnverifiedValue[Response]:
        """Make a call that is not repeated. Raises a typed error."""
        try:
            response = await method(request, timeout=timeout)
        except grpc.aio.AioRpcError as error:
            self.decided(error)
            raise self.error(error) from None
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
