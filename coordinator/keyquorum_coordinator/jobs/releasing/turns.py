"""Admits releases in turn by owner, so that a busy owner's backlog waits here, and not in front of other owners.

- An owner's only release never waits for those of other owners, unless it is a worker's in a mass start.
- An owner that is alone runs as many as it likes.
- Beside others, an owner runs as many as the quietest of them has needed at the same time. It runs more while that
  does not make releases slower, as with distant custodians, where most of a release's time is spent waiting.
- Otherwise, it also lets a quiet owner's only release finish before it starts the next of its backlog.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final, NamedTuple

WORKERS_AT_ONCE: Final = 48
"""In a mass start, custodians would otherwise answer too late, and all workers would ask again."""
PERIOD_SECONDS: Final = 15.0
"""An owner's demand counts in this period and the next one. Each period measures the speed of releases again."""
_STALLED_SECONDS: Final = 1.0
"""A release that takes so long waits for someone, and no longer counts for its owner."""
_SLOW: Final = 1.4
"""A release is slow if it takes so many times as long as the fastest of its kind."""
_MAX_SPARE: Final = 256.0


class _Queue(NamedTuple):
    owner: str
    to_worker: bool


class _Turn:
    def __init__(self, queue: _Queue) -> None:
        self.queue = queue
        self.granted = asyncio.Event()
        self.began = 0.0
        self.is_answered = False
        self.is_over = False
        self.timer: asyncio.TimerHandle | None = None
        """Set while the turn counts for its owner."""


class ReleaseTurns:
    """Use it from one event loop. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waiting: dict[_Queue, deque[_Turn]] = {}
        """The queue that was served longest ago is first. None is empty."""
        self._demand = Counter[str]()
        """Each owner's releases that wait or run."""
        self._running = Counter[str]()
        self._to_workers = 0
        self._yielding: str | None = None
        """The owner whose backlog waits until another owner's turn has ended."""
        self._period_end = -math.inf
        self._peaks = Counter[str]()
        """Each owner's highest demand in this period."""
        self._earlier_peaks = Counter[str]()
        self._fastest: dict[bool, float] = {}
        """The seconds of this period's fastest release to an owner, and of that to a worker."""
        self._spare = 1.0
        """How many releases can run at the same time without making each other slow."""

    async def in_turn[T](self, owner: str, answers: AsyncGenerator[T], *, to_worker: bool = False) -> AsyncGenerator[T]:
        """Start ``answers`` when it is the owner's turn, and pass them on.

        A caller that does not read cannot keep the turn: the later answers get as long as the first has taken."""
        async with aclosing(answers):
            turn = self._enqueue(_Queue(owner, to_worker))
            try:
                await turn.granted.wait()
                async for answer in answers:
                    if not turn.is_answered:
                        self._answered(turn)
                    yield answer
            finally:
                self._end(turn)

    def _enqueue(self, queue: _Queue) -> _Turn:
        if (now := self._clock()) >= self._period_end:
            self._earlier_peaks = self._peaks if now < self._period_end + PERIOD_SECONDS else Counter()
            self._peaks = self._demand.copy()
            self._period_end = now + PERIOD_SECONDS
            self._fastest.clear()
            self._spare = 1.0  # under load, even the fastest release would be a slow one
        if queue.owner not in self._peaks and queue.owner not in self._earlier_peaks:
            self._spare = 1.0  # it may have been measured under one owner's full load
        self._demand[queue.owner] += 1
        self._peaks[queue.owner] = max(self._peaks[queue.owner], self._demand[queue.owner])
        turn = _Turn(queue)
        self._waiting.setdefault(queue, deque()).append(turn)
        self._admit()
        return turn

    def _admit(self) -> None:
        while (queue := next(filter(self._has_room, self._waiting), None)) is not None:
            turns = self._waiting.pop(queue)
            turn = turns.popleft()
            if turns:
                self._waiting[queue] = turns
            self._running[queue.owner] += 1
            self._to_workers += queue.to_worker
            turn.began = self._clock()
            turn.timer = asyncio.get_running_loop().call_later(_STALLED_SECONDS, self._stop_counting, turn)
            turn.granted.set()

    def _has_room(self, queue: _Queue) -> bool:
        if queue.to_worker and self._to_workers >= WORKERS_AT_ONCE:
            return False
        running = self._running[queue.owner]
        if self._running.total() + 1 <= self._spare:
            return True
        if not running:
            return queue.owner != self._yielding or self._demand[queue.owner] == 1
        others = (owner for peaks in (self._peaks, self._earlier_peaks) for owner in peaks if owner != queue.owner)
        return all(running < max(self._peaks[owner], self._earlier_peaks[owner]) for owner in others)

    def _answered(self, turn: _Turn) -> None:
        seconds, kind = self._clock() - turn.began, turn.queue.to_worker
        turn.is_answered = True
        self._to_workers -= kind
        self._fastest[kind] = min(seconds, self._fastest.get(kind, math.inf))
        if seconds > _SLOW * self._fastest[kind]:
            self._spare = max(1.0, self._spare - 1)
        elif self._waiting and self._running.total() + 1 > self._spare:
            self._spare = min(_MAX_SPARE, self._spare + 0.5)
        if turn.timer is None:
            self._end(turn)
        else:
            turn.timer.cancel()
            turn.timer = asyncio.get_running_loop().call_later(seconds, self._end, turn)
            self._admit()

    def _end(self, turn: _Turn) -> None:
        if turn.is_over:
            return
        queue, turn.is_over = turn.queue, True
        _count_down(self._demand, queue.owner)
        if turn.granted.is_set():
            self._to_workers -= queue.to_worker and not turn.is_answered
            self._stop_counting(turn)
            return
        self._waiting[queue].remove(turn)
        if not self._waiting[queue]:
            del self._waiting[queue]

    def _stop_counting(self, turn: _Turn) -> None:
        if turn.timer is not None:
            turn.timer.cancel()
            turn.timer = None
            owner = turn.queue.owner
            _count_down(self._running, owner)
            has_quiet_other = any(self._demand[other] == 1 for other in self._running if other != owner)
            self._yielding = owner if has_quiet_other else None
        self._admit()


def _count_down(counts: Counter[str], owner: str) -> None:
    counts[owner] -= 1
    if not counts[owner]:
        del counts[owner]
