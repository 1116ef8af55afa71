"""One Release stream to a custodian. Several requests can share one message.

A message costs both sides about as much as most of the checks, and a custodian commits once per message. So requests
that arrive while another one is being written are sent together in the next message. A custodian's Describe says how
many requests it accepts in one message. A single request is sent at once.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import grpc.aio

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.waiting import end_tasks

_RELEASE: Final = "/keyquorum.v1.Custodian/Release"
MAX_GROUP: Final = 16
"""A larger group needs less processor time for each release, but its first request waits for its last."""
_MAX_GROUP_BYTES: Final = 1 << 20
_GROUP_TAG: Final = bytes([pb.ReleaseRequest.GROUP_FIELD_NUMBER << 3 | 2])


class StreamLane:
    """One Release stream, with a queue, a writer task and a reader. It ends when reading or writing fails.

    ``group`` is the number of requests that the custodian accepts in one message."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        on_answer: Callable[[pb.ReleaseAnswer], None],
        group: int = 1,
    ) -> None:
        method: Callable[..., grpc.aio.StreamStreamCall[bytes, pb.ReleaseAnswer]] = channel.stream_stream(
            _RELEASE, request_serializer=None, response_deserializer=pb.ReleaseAnswer.FromString
        )
        self._call = method()
        self._on_answer = on_answer
        self._group = max(1, min(group, MAX_GROUP))
        self._queue: deque[bytes] = deque()
        self._wake: asyncio.Future[None] | None = None
        self._is_ending = False
        self.started = time.monotonic()

    def send(self, data: bytes) -> None:
        self._queue.append(data)
        self._wake_writer()

    def end(self) -> None:
        """Ask the custodian to end the stream after it has answered the requests so far."""
        self._is_ending = True
        self._wake_writer()

    def _wake_writer(self) -> None:
        wake = self._wake
        if wake is not None and not wake.done():
            wake.set_result(None)

    async def run(self, peer: str) -> KeyquorumError:
        """Run the stream until it ends. Returns the reason."""
        writer = asyncio.create_task(self._write())
        try:
            call = self._call
            on_answer = self._on_answer
            while True:
                answer = await call.read()
                if not isinstance(answer, pb.ReleaseAnswer):
                    return UnavailableError(Reason.UNAVAILABLE, f"{peer} ended the release stream")
                if answer.group:
                    for each in answer.group:
                        each.ClearField("group")  # nested ones could be too deep for the recipient
                        on_answer(each)
                else:
                    on_answer(answer)
        except grpc.aio.AioRpcError as error:
            return from_rpc_error(error, peer)
        finally:
            self._call.cancel()
            await end_tasks([writer])

    async def _write(self) -> None:
        queue = self._queue
        write = self._call.write
        loop = asyncio.get_running_loop()
        while True:
            while queue:
                # This raises if the stream is broken. The reader then also fails, and returns the reason.
                await write(self._next())
            if self._is_ending:
                await self._call.done_writing()
                return
            self._wake = loop.create_future()
            await self._wake

    def _next(self) -> bytes:
        """The next message: the first request in the queue, or a group of the first few."""
        queue = self._queue
        first = queue.popleft()
        group, size = [first], len(first)
        while queue and len(group) < self._group and size + len(queue[0]) <= _MAX_GROUP_BYTES:
            group.append(queue.popleft())
            size += len(group[-1])
        return first if len(group) == 1 else b"".join(part for each in group for part in framed(each))


def framed(request: bytes) -> tuple[bytes, bytes, bytes]:
    """A serialised request as a member of a group, in protobuf's wire format: tag, length, request."""
    size, length = len(request), bytearray()
    while size > 0x7F:
        length.append(size & 0x7F | 0x80)
        size >>= 7
    length.append(size)
    return _GROUP_TAG, bytes(length), request
