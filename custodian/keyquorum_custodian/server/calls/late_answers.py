"""Tracks an open release stream, on which a slow answer may be sent after the answers to later requests.

Answers are late if a hardware module computes them, or if a drill delays them. Coordinators match them by request id.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any, Final

from keyquorum_custodian.server.calls.release_stream import MAX_GROUP
from keyquorum_protos.v1 import custodian_pb2 as pb

_MAX_LATE: Final = 256


class ReleaseStream:
    """One stream. ``reading``: it waits for the next request. ``ending``: it must end after its current request."""

    def __init__(self, requests: AsyncIterator[pb.ReleaseRequest]) -> None:
        self.reading = False
        self.ending = False
        self._task = asyncio.current_task()
        self._requests = requests
        self._pending: asyncio.Future[pb.ReleaseRequest] | None = None
        self._late: set[asyncio.Task[pb.ReleaseAnswer | None]] = set()

    def later(self, answer: Coroutine[Any, Any, pb.ReleaseAnswer | None]) -> None:
        """Send this answer when it is ready, unless it is None. ``answer`` must not raise. If too many others are late
        already, it is dropped, and the coordinator's deadline ends the request."""
        if len(self._late) < _MAX_LATE:
            self._late.add(asyncio.create_task(answer))
        else:
            answer.close()

    async def rest(self) -> AsyncIterator[pb.ReleaseAnswer]:
        """The answers that are still missing after the last request, unless the stream must end."""
        while self._late and not self.ending:
            await asyncio.wait(self._late, return_when=asyncio.FIRST_COMPLETED)
            for answer in self.due():
                yield answer

    def due(self) -> Iterator[pb.ReleaseAnswer]:
        """The late answers that are ready."""
        for task in [task for task in self._late if task.done()]:
            self._late.discard(task)
            answer = task.result()
            if answer is not None:
                yield answer

    async def next(self) -> pb.ReleaseRequest | None:
        """The next request, or None if a late answer is due. Raises ``StopAsyncIteration``."""
        self.reading = True
        try:
            if not self._late and self._pending is None:
                return await anext(self._requests)
            if self._pending is None:
                self._pending = asyncio.ensure_future(anext(self._requests))
            waiting: set[asyncio.Future[Any]] = {self._pending, *self._late}
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if not self._pending.done():
                return None
            request, self._pending = self._pending, None
            return request.result()
        finally:
            self.reading = False

    def end(self) -> None:
        """End the stream after its current request."""
        self.ending = True
        if self.reading and self._task is not None:
            self._task.cancel()

    def close(self) -> None:
        for each in (self._pending, *self._late):
            if each is not None:
                each.cancel()


def for_token(request: pb.ReleaseRequest) -> tuple[pb.ReleaseRequest | None, pb.ReleaseRequest | None]:
    """Split a message into what the custodian can answer at once, and the releases for which it needs its token."""
    if not request.group:
        return (None, request) if request.leaf else (request, None)
    if len(request.group) > MAX_GROUP or any(each.group for each in request.group):
        return request, None  # it is refused
    parts = [each for each in request.group if not each.leaf], [each for each in request.group if each.leaf]
    at_once, later = (pb.ReleaseRequest(group=part) if part else None for part in parts)
    return at_once, later
