"""One end of an attested channel: a stream of bytes in records, through the coordinator (docs/spec/channel.md)."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import grpc.aio

from keyquorum_core.channel import MAX_RECORD, ChannelRecords, RecordKind
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError, printable
from keyquorum_protos.v1.channels_pb2 import ChannelData
from keyquorum_runtime.rpc.unverified import UnverifiedValue, to_verify
from keyquorum_runtime.waiting import end_tasks

HANDSHAKE_SECONDS: Final = 30.0
STARTING: Final = "starting"
"""The detail of an error which says that an agent will take callers when it has prepared its service."""
_RESET: Final = struct.pack("ii", 1, 0)


class Stream:
    """One call of ``Accept`` or ``Connect``. Its methods raise only :class:`KeyquorumError`."""

    def __init__(self, call: UnverifiedValue[Any], explain: Callable[[grpc.aio.AioRpcError], KeyquorumError]) -> None:
        self._call = to_verify(call)
        self._explain = explain
        self._failure: KeyquorumError | None = None

    async def write(self, message: ChannelData) -> None:
        """A failure shows at the next read, after everything that the other end has still sent."""
        if self._failure is not None:
            raise self._failure
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self._unless_aborted(self._call.write(message))

    async def read(self) -> ChannelData:
        """The next message, NOT VERIFIED."""
        try:
            message = await self._unless_aborted(self._call.read())
        except grpc.aio.AioRpcError as error:
            self._failure = self._explain(error)
            raise self._failure from None
        if not isinstance(message, ChannelData):
            self._failure = UnavailableError(Reason.UNAVAILABLE, "the other end of the channel is gone")
            raise self._failure
        return message

    async def close_writing(self) -> None:
        """The coordinator passes on all messages, and then ends the call. The next read waits for that."""
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, KeyquorumError):
            await self._unless_aborted(self._call.done_writing())

    def abort(self, why: KeyquorumError | None = None) -> None:
        """End the call at once. Whoever reads or writes gets ``why``."""
        self._failure = self._failure or why or UnavailableError(Reason.UNAVAILABLE, "the channel was closed")
        self._call.cancel()

    async def _unless_aborted(self, step: Any) -> object:
        try:
            return await step
        except asyncio.CancelledError:  # gRPC also raises this for a call that was cancelled
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
        self.abort()
        raise self._failure or AssertionError


class Channel:
    """The records on a stream whose handshake is done. One task may receive while any number send."""

    def __init__(self, stream: Stream, records: ChannelRecords) -> None:
        self.stream = stream
        self._records = records
        self._sending = asyncio.Lock()

    async def send(self, data: bytes | memoryview) -> None:
        view = memoryview(data)
        for start in range(0, len(view), MAX_RECORD):
            await self.send_record(RecordKind.DATA, view[start : start + MAX_RECORD])

    async def send_record(self, kind: RecordKind, data: bytes | memoryview = b"") -> None:
        async with self._sending:
            self._require_valid()
            await self.stream.write(ChannelData(kind=kind, record=self._records.seal(kind, data)))

    async def receive_record(self) -> tuple[RecordKind, bytes]:
        message = await self.stream.read()
        return self._records.open(message.kind, message.record)

    async def receive(self) -> bytes:
        """The next bytes. They are empty only at the authenticated end; any other end is an error."""
        while True:
            kind, data = await self.receive_record()
            if kind is RecordKind.PROOF:
                await self._take_proof(data)
                continue
            self._require_valid()
            if kind is RecordKind.ERROR:
                raise UnavailableError(Reason.UNAVAILABLE, printable(data[:300].decode(errors="replace")))
            if kind is RecordKind.END:
                return b""
            if data:
                return data

    def _require_valid(self) -> None:
        """Raises an error if no more data may pass."""

    async def _take_proof(self, proof: bytes) -> None:
        raise MalformedError(Reason.MALFORMED, "only a worker sends proofs")


async def carry(channel: Channel, local: socket.socket) -> None:
    """Copy between the channel and a local connection until both directions have ended, and close both.

    Raises :class:`KeyquorumError`. The local peer then gets a reset, so that it takes no part for the whole.
    """
    loop = asyncio.get_running_loop()
    has_sent_all = False
    received_all = asyncio.Event()

    async def outwards() -> None:
        nonlocal has_sent_all
        while data := await loop.sock_recv(local, MAX_RECORD):
            await channel.send(data)
        has_sent_all = True
        await channel.send_record(RecordKind.END)
        await received_all.wait()

    async def inwards() -> None:
        while data := await channel.receive():
            await loop.sock_sendall(local, data)
        local.shutdown(socket.SHUT_WR)
        received_all.set()
        # Proofs still come, and so does the news that the other end is gone.
        await channel.receive()
        raise MalformedError(Reason.MALFORMED, "the channel has data after its end")

    local.setblocking(False)
    tasks = [asyncio.create_task(outwards()), asyncio.create_task(inwards())]
    is_complete = False
    try:
        local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        is_complete = has_sent_all and received_all.is_set()
        if not is_complete:
            ended.pop().result()
        await channel.stream.close_writing()
        await asyncio.wait(tasks)
    except OSError as error:
        raise UnavailableError(Reason.UNAVAILABLE, "the local connection broke", actual=error.strerror) from None
    finally:
        channel.stream.abort()
        await end_tasks(tasks)
        if is_complete:
            local.close()
        else:
            reset(local)


def reset(local: socket.socket) -> None:
    """Close a connection, unless it is closed, so that its peer gets an error."""
    with suppress(OSError):
        local.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    local.close()
