"""The calls of an executor, and which of its jobs gets the next one. All methods run on the client's event loop.

Invariant: a call is given to a job again only if the first one has shown that the call never began, or if the caller
has allowed retries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass, field
from typing import Any, Final

from keyquorum.executor.snapshots import PickledCall
from keyquorum_core.cache import Cache

_AHEAD_SECONDS: Final = 0.5
"""A job gets so much work in advance. That hides the distance, and leaves long calls to the job that is free first."""
_AHEAD_CALLS: Final = 1024
_AHEAD_BYTES: Final = 16 << 20
"""Calls that wait in a job must not use up the memory of the one that runs."""
_REFILL_SHARE: Final = 8
"""A full job gets more calls only after answering an eighth of those that it has, so short calls share a record."""


@dataclass(eq=False, slots=True)
class PendingCall:
    future: Future[Any]
    pickled: PickledCall = field(repr=False)
    function: Hashable
    """Calls with the same value are expected to take equally long."""
    retries: int
    expected_seconds: float = 0.0
    number: int = 0
    """Its number in the job that it was sent to, or 0 before it is sent."""
    is_stopped: bool = False
    is_suspected: bool = False
    """Whether a job has died while it received this call."""


class AssignedCalls:
    """The calls that one job has got, and not answered yet."""

    def __init__(self) -> None:
        self.calls: deque[PendingCall] = deque()
        self.unsent: deque[PendingCall] = deque()
        self.stops: deque[int] = deque()
        """The numbers of the calls that the job has to be told to stop."""
        self.is_connected = True
        self.has_news = asyncio.Event()
        self.should_quit = False
        self.closed = asyncio.Event()
        self.seconds = 0.0
        self.bytes = 0
        self.answers_until_refill = 0
        """How many calls a full job must answer before it gets more. It never exceeds the number of its calls."""

    def has_room(self, call: PendingCall) -> bool:
        if not self.is_connected or self.answers_until_refill:
            return False
        is_light = self.seconds < _AHEAD_SECONDS and self.bytes + call.pickled.size <= _AHEAD_BYTES
        return not self.calls or (is_light and len(self.calls) < _AHEAD_CALLS)

    def note_full(self) -> None:
        self.answers_until_refill = self.answers_until_refill or len(self.calls) // _REFILL_SHARE


class CallPool:
    """``left`` is called for each call that is done."""

    def __init__(self, left: Callable[[PendingCall], None]) -> None:
        self._left = left
        self._waiting: deque[PendingCall] = deque()
        self._seconds: Cache[Hashable, float] = Cache(256)
        self.lanes: list[AssignedCalls] = []
        self.has_waiting = asyncio.Event()
        self.is_empty = asyncio.Event()
        self.is_empty.set()

    def add(self, call: PendingCall) -> None:
        self._waiting.append(call)

    def dispatch(self) -> None:
        """Give waiting calls to the jobs that have room, in order."""
        waiting = self._waiting
        while waiting:
            lane = min((lane for lane in self.lanes if lane.has_room(waiting[0])), key=_load, default=None)
            if lane is None and not waiting[0].future.cancelled():
                for full_lane in self.lanes:
                    full_lane.note_full()
                break
            call = waiting.popleft()
            if _begins(call) and lane is not None:
                call.expected_seconds = self._seconds.get(call.function, _AHEAD_SECONDS)
                lane.seconds += call.expected_seconds
                lane.bytes += call.pickled.size
                lane.calls.append(call)
                lane.unsent.append(call)
                lane.has_news.set()
            else:
                self._left(call)
        _set(self.has_waiting, bool(waiting))
        _set(self.is_empty, not waiting and not any(lane.calls for lane in self.lanes))

    def open_lane(self) -> AssignedCalls:
        self.lanes.append(lane := AssignedCalls())
        self.dispatch()
        return lane

    def answered(
        self, lane: AssignedCalls, call: PendingCall, seconds: float, value: Any, error: BaseException | None
    ) -> None:
        lane.calls.remove(call)
        lane.answers_until_refill = max(0, lane.answers_until_refill - 1)
        lane.seconds = lane.seconds - call.expected_seconds if lane.calls else 0.0
        lane.bytes -= call.pickled.size
        if not call.is_stopped:
            self._seconds[call.function] = (self._seconds.get(call.function, seconds) + seconds) / 2
        self._end(call, value, error)
        self.dispatch()

    def stop(self, future: Future[Any]) -> None:
        """End a call that can no longer be cancelled."""
        for call in [call for call in self._waiting if call.future is future and future.running()]:
            self._waiting.remove(call)
            self._end(call, None, stopped())
        for lane in self.lanes:
            for call in [call for call in lane.calls if call.future is future and not call.is_stopped]:
                call.is_stopped = True
                if call.number:
                    lane.stops.append(call.number)
                    lane.has_news.set()
                else:
                    lane.unsent.remove(call)
                    self.answered(lane, call, 0.0, None, stopped())
        self.dispatch()

    def close_lane(self, lane: AssignedCalls, error_of: Callable[[PendingCall], BaseException | None]) -> None:
        """``error_of`` is asked about each call that was sent. It returns None for one that never began."""
        self.lanes.remove(lane)
        lane.closed.set()
        again = []
        while lane.calls:
            call = lane.calls.popleft()
            error = error_of(call) if call.number else None
            call.number = 0
            if call.is_stopped:
                self._end(call, None, stopped())
            elif error is None:
                again.append(call)
            elif call.retries:
                call.retries -= 1
                again.append(call)
            else:
                self._end(call, None, error)
        lane.unsent.clear()
        self._waiting.extendleft(reversed(again))
        self.dispatch()

    def fail_waiting(self, error: Callable[[], BaseException]) -> None:
        waiting, self._waiting = self._waiting, deque()
        for call in waiting:
            if _begins(call):
                self._end(call, None, error())
            else:
                self._left(call)
        self.dispatch()

    def cancel_waiting(self) -> None:
        for call in list(self._waiting):
            call.future.cancel()
        self.dispatch()

    def _end(self, call: PendingCall, value: Any, error: BaseException | None) -> None:
        self._left(call)
        if error is None:
            call.future.set_result(value)
        else:
            call.future.set_exception(error)


def stopped() -> CancelledError:
    return CancelledError("the call was stopped")


def _begins(call: PendingCall) -> bool:
    """Whether the call was not cancelled. It cannot be cancelled afterwards."""
    return call.future.running() or call.future.set_running_or_notify_cancel()


def _load(lane: AssignedCalls) -> tuple[float, int]:
    return lane.seconds, len(lane.calls)


def _set(event: asyncio.Event, value: bool) -> None:
    if value:
        event.set()
    else:
        event.clear()
