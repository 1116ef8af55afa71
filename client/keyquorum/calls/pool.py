"""The calls of an executor, and which of its jobs gets the next one. All methods run on the client's event loop.

Invariant: a call is given to a job again only if the first one has said that it will not run it, or if the caller has
allowed retries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final

from keyquorum_core.cache import Cache

__all__ = ["Call", "Lane", "Pool"]

_AHEAD_SECONDS: Final = 0.5
"""A job gets so much work in advance. That hides the distance, and leaves long calls to the job that is free first."""
_AHEAD_CALLS: Final = 1024


@dataclass(eq=False, slots=True)
class Call:
    future: Future[Any]
    pieces: list[bytes] = field(repr=False)
    size: int
    function: Hashable
    """Calls with the same value are expected to take equally long."""
    retries: int
    expected_seconds: float = 0.0


class Lane:
    """The calls that one job has got, and not answered yet."""

    def __init__(self) -> None:
        self.calls: deque[Call] = deque()
        self.unsent: deque[Call] = deque()
        self.has_news = asyncio.Event()
        self.should_quit = False
        self.closed = asyncio.Event()
        self.seconds = 0.0


class Pool:
    """``left`` is called for each call that is done."""

    def __init__(self, left: Callable[[Call], None]) -> None:
        self._left = left
        self._waiting: deque[Call] = deque()
        self._seconds: Cache[Hashable, float] = Cache(256)
        self.lanes: list[Lane] = []
        self.has_waiting = asyncio.Event()
        self.is_empty = asyncio.Event()
        self.is_empty.set()

    def add(self, call: Call) -> None:
        self._waiting.append(call)

    def dispatch(self) -> None:
        """Give waiting calls to the jobs that have room, in order."""
        waiting = self._waiting
        while waiting:
            lane = min(self.lanes, key=_load, default=None)
            has_room = lane is not None and lane.seconds < _AHEAD_SECONDS and len(lane.calls) < _AHEAD_CALLS
            if not (has_room or waiting[0].future.cancelled()):
                break
            call = waiting.popleft()
            if _begins(call) and lane is not None:
                call.expected_seconds = self._seconds.get(call.function, _AHEAD_SECONDS)
                lane.seconds += call.expected_seconds
                lane.calls.append(call)
                lane.unsent.append(call)
                lane.has_news.set()
            else:
                self._left(call)
        _set(self.has_waiting, bool(waiting))
        _set(self.is_empty, not waiting and not any(lane.calls for lane in self.lanes))

    def open_lane(self) -> Lane:
        self.lanes.append(lane := Lane())
        self.dispatch()
        return lane

    def answered(self, lane: Lane, seconds: float, value: Any, error: BaseException | None) -> None:
        """End the lane's oldest call."""
        call = lane.calls.popleft()
        lane.seconds = lane.seconds - call.expected_seconds if lane.calls else 0.0
        self._seconds[call.function] = (self._seconds.get(call.function, seconds) + seconds) / 2
        self._end(call, value, error)
        self.dispatch()

    def close_lane(self, lane: Lane, error: Callable[[], BaseException] | None) -> None:
        """Without ``error``, the job has said that it will run none of the lane's calls."""
        self.lanes.remove(lane)
        lane.closed.set()
        again = []
        for call in lane.calls:
            if error is None:
                again.append(call)
            elif call.retries:
                call.retries -= 1
                again.append(call)
            else:
                self._end(call, None, error())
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

    def _end(self, call: Call, value: Any, error: BaseException | None) -> None:
        self._left(call)
        if error is None:
            call.future.set_result(value)
        else:
            call.future.set_exception(error)


def _begins(call: Call) -> bool:
    """Whether the call was not cancelled. It cannot be cancelled afterwards."""
    return call.future.running() or call.future.set_running_or_notify_cancel()


def _load(lane: Lane) -> tuple[bool, float, int]:
    return len(lane.calls) >= _AHEAD_CALLS, lane.seconds, len(lane.calls)


def _set(event: asyncio.Event, value: bool) -> None:
    if value:
        event.set()
    else:
        event.clear()
