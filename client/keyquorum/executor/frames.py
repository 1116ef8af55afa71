"""Sends calls over a job's channel, and reads the answers (docs/spec/channel.md)."""

from __future__ import annotations

import asyncio
import itertools
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, NoReturn

from keyquorum.executor import serving
from keyquorum.executor.pool import AssignedCalls, CallPool, PendingCall, stopped
from keyquorum.executor.results.failures import refusal
from keyquorum.executor.results.printed import Printer
from keyquorum.executor.samples import DrawnSamples
from keyquorum.executor.serving import HEADER, NUMBER, FrameKind
from keyquorum.executor.snapshots import PickledCall, SentValue, with_needs
from keyquorum.executor.values import read_error, read_value
from keyquorum.executor.variables import LARGE_BUFFER, allocate
from keyquorum.executor.versions import note_differences
from keyquorum_core.channel import MAX_RECORD
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_runtime.caller.channel import Channel
from keyquorum_runtime.listeners.tunnel import until_first

_ANSWERS = (FrameKind.VALUE, FrameKind.ERROR, FrameKind.STOPPED, FrameKind.REFUSED, FrameKind.WANTED)
_SHORT = (FrameKind.PRINTED, FrameKind.VERSIONS, FrameKind.REFUSED, FrameKind.WANTED, FrameKind.DRAWN)
_FROM_JOB = (*_ANSWERS, *_SHORT, FrameKind.GOODBYE, FrameKind.BEGUN, FrameKind.BUFFER)
_MAX_TEXT = 1 << 20
"""The most bytes in a frame with printed output or versions. Making them printable takes many times their size."""


class _Frame(NamedTuple):
    kind: int
    number: int
    content: memoryview
    seconds: float
    buffers: Sequence[memoryview] = ()
    """The large arrays of a value, which have come in frames of their own."""
    drawn: bytes = b""
    """The tokens of the random generators that the call has drawn from."""


class JobProcessState:
    """What the caller knows about one job's process. It outlasts a channel."""

    def __init__(self, samples: DrawnSamples, *, allow_pickle: bool, show_output: bool) -> None:
        self.allow_pickle = allow_pickle
        self.printer = Printer() if show_output else None
        self.numbers = itertools.count(1)
        self.versions = b""
        """The job's list of its libraries."""
        self.unneeded: deque[int] = deque()
        """The parts that the job has, and that no call will need again."""
        self.samples = samples
        self.had_fatal_cuda_error = False
        self._parts: weakref.WeakSet[SentValue] = weakref.WeakSet()

    def note_sent(self, part: SentValue) -> None:
        if part not in self._parts:
            self._parts.add(part)
            weakref.finalize(part, self.unneeded.append, part.number).atexit = False


class FrameExchange:
    """The frames on one channel. Its methods raise :class:`KeyquorumError` if the channel breaks."""

    def __init__(self, channel: Channel, job: JobProcessState) -> None:
        self._channel = channel
        self._job = job
        self._received = memoryview(b"")
        self._sent_parts: set[int] = set()
        self.first_number = next(job.numbers)
        """The number of the initializer. Each call on this channel has a higher one."""

    async def last_begun(self) -> int:
        """Read the job's first frame. No call after the one that it names has begun, or will begin."""
        frame = await self._read_frame()
        if frame.kind != FrameKind.BEGUN:
            raise _invalid()
        return frame.number

    async def send_start(self, initializer: PickledCall) -> None:
        """Have the job run its initializer, unless it has done so."""
        await self._send(self._frames_of(FrameKind.START, self.first_number, initializer))

    async def started(self, initializer: PickledCall) -> BaseException | None:
        """Read the answer to :meth:`send_start`, which follows the first frame. Returns the initializer's exception."""
        frame = await self._next_answer()
        if frame.kind == FrameKind.WANTED and not len(frame.content) % NUMBER.size:
            wanted = {number for (number,) in NUMBER.iter_unpack(frame.content)}
            parts = with_needs([part for part in initializer.offered if part.number in wanted])
            await self.send_start(initializer._replace(parts=parts))
            frame = await self._next_answer()
        if frame.kind == FrameKind.GOODBYE:
            raise UnavailableError(Reason.UNAVAILABLE, "the job has ended, because it was idle")
        if frame.number != self.first_number or frame.kind == FrameKind.WANTED:
            raise _invalid()
        return self._outcome(frame)[1] if frame.kind in (FrameKind.ERROR, FrameKind.REFUSED) else None

    async def serve(self, pool: CallPool, lane: AssignedCalls) -> None:
        """Returns when the job has said that it runs no more calls."""
        await until_first(self._read_answers(pool, lane), self._send_calls(lane))

    async def _send_calls(self, lane: AssignedCalls) -> NoReturn:
        while True:
            await lane.has_news.wait()
            lane.has_news.clear()
            await self._send(self._news(lane))

    def _news(self, lane: AssignedCalls) -> Iterator[bytes | memoryview]:
        while lane.stops or lane.unsent:
            if lane.stops:
                yield HEADER.pack(FrameKind.STOP, lane.stops.popleft(), 0, 0)
            else:
                call = lane.unsent.popleft()
                call.number = next(self._job.numbers)
                yield from self._frames_of(FrameKind.CALL, call.number, call.pickled)
        if lane.should_quit:
            yield HEADER.pack(FrameKind.QUIT, 0, 0, 0)

    def _frames_of(self, kind: FrameKind, number: int, call: PickledCall) -> Iterator[bytes | memoryview]:
        while self._job.unneeded:
            self._sent_parts.discard(unneeded := self._job.unneeded.popleft())
            yield HEADER.pack(FrameKind.FORGET, unneeded, 0, 0)
        for part in call.parts:
            if part.number not in self._sent_parts:
                self._sent_parts.add(part.number)
                self._job.note_sent(part)
                yield HEADER.pack(FrameKind.PART, part.number, part.size, 0)
                yield from part.pieces
        yield HEADER.pack(kind, number, len(call.content), 0)
        yield call.content

    async def _send(self, pieces: Iterable[bytes | memoryview]) -> None:
        """Small pieces share a record."""
        together = bytearray()
        for piece in pieces:
            if len(together) + len(piece) > MAX_RECORD:
                await self._channel.send(bytes(together))
                together.clear()
            if len(piece) > MAX_RECORD:
                await self._channel.send(piece)
            else:
                together += piece
        await self._channel.send(bytes(together))

    async def _read_answers(self, pool: CallPool, lane: AssignedCalls) -> None:
        while await self._read_answer(pool, lane):
            pass

    async def _read_answer(self, pool: CallPool, lane: AssignedCalls) -> bool:
        frame = await self._next_answer()
        if frame.kind == FrameKind.GOODBYE:
            self._job.had_fatal_cuda_error = frame.number == serving.FATAL_CUDA_ERROR
            return False
        call = _answered_call(lane, frame)
        if len(frame.content) > MAX_RECORD or frame.buffers:
            value, error = await asyncio.to_thread(self._outcome, frame)
        else:
            value, error = self._outcome(frame)
        try:
            self._job.samples.note(frame.drawn, object())
        except KeyquorumError as repeated:
            error = error or repeated
        pool.answered(lane, call, frame.seconds, value, error)
        return True

    def _outcome(self, frame: _Frame) -> tuple[Any, BaseException | None]:
        if frame.kind == FrameKind.STOPPED:
            return None, stopped()
        if frame.kind == FrameKind.REFUSED:
            return None, refusal(bytes(frame.content))
        if frame.kind == FrameKind.ERROR:
            failure = read_error(bytes(frame.content), allow_pickle=self._job.allow_pickle)
        else:
            try:
                return read_value(frame.content, allow_pickle=self._job.allow_pickle, buffers=frame.buffers), None
            except KeyquorumError as error:
                failure = error
        note_differences(failure, self._job.versions)
        return None, failure

    async def _next_answer(self) -> _Frame:
        """The next frame that answers a call or says goodbye."""
        buffers: list[memoryview] = []
        drawn = b""
        while (frame := await self._read_frame(serving.MAX_BYTES - sum(map(len, buffers)))).kind not in (
            *_ANSWERS,
            FrameKind.GOODBYE,
        ):
            if frame.kind == FrameKind.VERSIONS:
                self._job.versions = bytes(frame.content)
            elif frame.kind == FrameKind.DRAWN:
                drawn = bytes(frame.content)
            elif frame.kind == FrameKind.BUFFER and len(frame.content) >= LARGE_BUFFER:
                buffers.append(frame.content)
            elif frame.kind != FrameKind.PRINTED:
                raise _invalid()
            elif self._job.printer is not None:
                self._job.printer.show(bytes(frame.content), is_error=frame.number == 2)
        return frame._replace(buffers=buffers, drawn=drawn) if buffers or drawn else frame

    async def _read_frame(self, most: int = serving.MAX_BYTES) -> _Frame:
        kind, number, size, microseconds = HEADER.unpack(await self._read(HEADER.size))
        if kind not in _FROM_JOB or size > (_MAX_TEXT if kind in _SHORT else most):
            raise _invalid()
        return _Frame(kind, number, await self._read(size), microseconds / 1e6)

    async def _read(self, size: int) -> memoryview:
        whole = allocate(size)
        filled = 0
        while filled < size:
            if not self._received:
                self._received = memoryview(await self._channel.receive())
            if not self._received:
                raise UnavailableError(Reason.UNAVAILABLE, "the job's program has ended")
            piece, self._received = self._received[: size - filled], self._received[size - filled :]
            whole[filled : filled + len(piece)] = piece
            filled += len(piece)
        return whole


def _answered_call(lane: AssignedCalls, frame: _Frame) -> PendingCall:
    """Calls are answered in their order. Only a stopped one can leave the job's queue early."""
    if frame.kind == FrameKind.STOPPED:
        candidates = [call for call in lane.calls if call.is_stopped]
    else:
        candidates = list(itertools.islice(lane.calls, 1))
    for call in candidates:
        if call.number == frame.number != 0 and frame.kind != FrameKind.WANTED:
            return call
    raise MalformedError(Reason.MALFORMED, "the job has answered a call that it did not get")


def _invalid() -> MalformedError:
    return MalformedError(Reason.MALFORMED, "the job has sent an invalid answer")
