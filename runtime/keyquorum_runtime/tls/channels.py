"""A gRPC channel whose certificates can change while it is in use."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self, cast

import grpc
import grpc.aio

from keyquorum_runtime.messages import read_answer
from keyquorum_runtime.tls.pairs import TlsIdentity, TlsSource

Roots = Sequence[bytes] | Callable[[], Sequence[bytes]]
"""Trusted certificates (PEM), or a function that returns the ones to trust now."""
Connect = Callable[[TlsIdentity, tuple[bytes, ...]], grpc.aio.Channel]

_OLD_CALLS_SECONDS = 30 * 86400.0  # the old certificate has ended by then


def present_roots(roots: Roots) -> tuple[bytes, ...]:
    return tuple(roots() if callable(roots) else roots)


class FollowingChannel(grpc.aio.Channel):
    """Makes each call over a connection with the present certificates.

    gRPC cannot change the certificates of a channel. So when they change, this opens another channel for new calls.
    Calls that are running end on the channel where they began, and it is closed after the last one. ``connect`` opens a
    channel with an identity and trusted certificates.
    """

    def __init__(self, connect: Connect, identity: TlsSource, roots: Roots) -> None:
        self._connect = connect
        self._identity = identity
        self._roots = roots
        self._used = identity.current(), present_roots(roots)
        self._channel = connect(*self._used)
        self._closing: dict[asyncio.Task[None], grpc.aio.Channel] = {}
        self.closed = False
        self.metadata: tuple[tuple[str, str], ...] = ()
        """What every call sends in addition to its own metadata."""
        self.changing_metadata: Callable[[], tuple[tuple[str, str], ...]] = tuple
        """Returns more of it for each call."""

    def present(self) -> grpc.aio.Channel:
        """The channel for new calls."""
        wanted = self._identity.current(), present_roots(self._roots)
        if wanted != self._used:
            self._used = wanted
            self._reconnect()
        return self._channel

    def _reconnect(self) -> None:
        """Open another channel for new calls."""
        old, self._channel = self._channel, self._connect(*self._used)
        task = asyncio.get_running_loop().create_task(old.close(_OLD_CALLS_SECONDS))
        self._closing[task] = old
        task.add_done_callback(lambda done: self._closing.pop(done, None))

    def move(self, connect: Connect, roots: Roots) -> None:
        """Make new calls to another server."""
        self._connect, self._roots = connect, roots
        self._used = self._identity.current(), present_roots(roots)
        self._reconnect()

    async def close(self, grace: float | None = None) -> None:
        self.closed = True
        closing, self._closing = self._closing, {}
        for task in closing:
            task.cancel()
        await asyncio.gather(*(each.close(grace) for each in (self._channel, *closing.values())))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        return self.present().get_state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        await self._channel.wait_for_state_change(last_observed_state)

    async def channel_ready(self) -> None:
        await self.present().channel_ready()

    # The base class declares a type for each kind of call. All are made in the same way.

    def unary_unary(self, *given: Any, **named: Any) -> Any:
        return _Method(self, "unary_unary", given, named)

    def unary_stream(self, *given: Any, **named: Any) -> Any:
        return _Method(self, "unary_stream", given, named)

    def stream_unary(self, *given: Any, **named: Any) -> Any:
        return _Method(self, "stream_unary", given, named)

    def stream_stream(self, *given: Any, **named: Any) -> Any:
        return _Method(self, "stream_stream", given, named)


class _Method:
    """One method of a service. ``given`` and ``named`` are what the generated stub passes to a channel."""

    __slots__ = ("_call", "_channel", "_given", "_kind", "_made_for", "_named")

    def __init__(self, channel: FollowingChannel, kind: str, given: tuple[Any, ...], named: dict[str, Any]) -> None:
        self._channel = channel
        self._kind = kind
        self._given = given
        self._named = named
        if (parse := named.get("response_deserializer")) is not None:
            named["response_deserializer"] = partial(read_answer, parse)
        self._made_for: grpc.aio.Channel | None = None
        self._call: Callable[..., Any] | None = None

    def __call__(self, *given: Any, **named: Any) -> Any:
        if self._channel.closed:  # gRPC would register a new method in freed memory, which can crash the process
            raise grpc.aio.UsageError("the channel is closed")
        present = self._channel.present()
        if self._call is None or present is not self._made_for:
            self._made_for = present
            self._call = cast(Callable[..., Any], getattr(present, self._kind)(*self._given, **self._named))
        if added := self._channel.metadata + self._channel.changing_metadata():
            named["metadata"] = (*(named.get("metadata") or ()), *added)
        call, parse = self._call(*given, **named), self._named.get("response_deserializer")
        if parse is None or self._kind.endswith("_stream"):
            return call
        return _AnsweredCall(call, parse)


class _AnsweredCall:
    """A call with one answer. A missing answer counts as an empty one, which the peer could also send."""

    __slots__ = ("_call", "_parse")

    def __init__(self, call: Any, parse: Callable[[bytes], object]) -> None:
        self._call = call
        self._parse = parse

    def __await__(self) -> Generator[Any, None, object]:
        answer = yield from self._call.__await__()
        # gRPC returns None if the peer ends the call with OK and no message.
        return self._parse(b"") if answer is None else answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)
