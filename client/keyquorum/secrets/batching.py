"""Lets simultaneous calls share one key request. Each call keeps its own slots and its own outcome."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.release.ciphertext import SlotKey
from keyquorum_runtime.waiting import set_within

_MOST_ITEMS: Final = 256
_LONGEST_WAIT: Final = 0.25
"""Seconds that a batch waits for the one before it, which the coordinator or an approver may hold for long."""
_DEPEND_ON_COUNT: Final = (Reason.QUOTA, Reason.POLICY, Reason.APPROVAL)

Outcomes = list[SlotKey | KeyquorumError]
type _Ask[Item] = Callable[[Sequence[Item]], Awaitable[Outcomes]]


@dataclass(eq=False)
class _Batch[Item]:
    calls: dict[asyncio.Future[Outcomes | None], Sequence[Item]] = field(default_factory=dict)
    """The items of each call that still waits. A call's result is None if it must ask alone."""
    size: int = 0
    grown: asyncio.Event = field(default_factory=asyncio.Event)
    done: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


class Batcher[Item]:
    """Collects the calls that arrive while a request is under way, and sends them as the next request.

    Invariant: a call joins only a request that has not begun. So the custodians decide after each call was made, as
    they would about a request of its own. A request ends when its last caller gives up.
    """

    def __init__(self) -> None:
        self._open: _Batch[Item] | None = None
        self._newest: _Batch[Item] | None = None
        # Busy callers come back at once. Without a short wait for them, they would stay in two alternating halves.
        self._expected_calls = 0
        self._expected_until = 0.0

    async def share(self, items: Sequence[Item], ask: _Ask[Item]) -> Outcomes:
        """Returns what ``ask`` gives for these items. It must give one outcome for each item, in order."""
        if len(items) >= _MOST_ITEMS:
            return await ask(items)
        batch = self._open
        if batch is None or batch.size + len(items) > _MOST_ITEMS:
            batch = _Batch()
            batch.task = asyncio.create_task(self._run(batch, self._newest, ask))
            self._open = self._newest = batch
        answer: asyncio.Future[Outcomes | None] = asyncio.get_running_loop().create_future()
        batch.calls[answer] = items
        batch.size += len(items)
        batch.grown.set()
        try:
            outcomes = await answer
        finally:
            del batch.calls[answer]
            if not batch.calls and batch.task is not None:
                self._end(batch)
                batch.task.cancel()
        return await ask(items) if outcomes is None else outcomes

    async def _run(self, batch: _Batch[Item], before: _Batch[Item] | None, ask: _Ask[Item]) -> None:
        try:
            if before is not None:
                await set_within(before.done, _LONGEST_WAIT)
            await self._fill(batch)
            await self._send(batch, ask)
        except Exception as error:
            for answer in batch.calls:
                if not answer.done():
                    answer.set_exception(error)
        finally:
            self._end(batch)
            for answer in batch.calls:
                answer.cancel()  # only if the event loop ends this task

    async def _fill(self, batch: _Batch[Item]) -> None:
        while self._open is batch and len(batch.calls) < self._expected_calls:
            batch.grown.clear()
            seconds = self._expected_until - time.monotonic()
            if seconds <= 0:
                break
            await set_within(batch.grown, seconds)
        if self._open is batch:
            self._open = None

    async def _send(self, batch: _Batch[Item], ask: _Ask[Item]) -> None:
        calls = dict(batch.calls)
        began = time.monotonic()
        outcomes = await ask([item for items in calls.values() for item in items])
        now = time.monotonic()
        self._expected_calls = len(batch.calls) + (len(self._open.calls) if self._open else 0)
        self._expected_until = now + min((now - began) / 2, _LONGEST_WAIT)
        start = 0
        for answer, items in calls.items():
            own = outcomes[start : start + len(items)]
            start += len(items)
            asks_alone = len(calls) > 1 and all(map(_depends_on_count, own))
            if not answer.done():
                answer.set_result(None if asks_alone else own)

    def _end(self, batch: _Batch[Item]) -> None:
        batch.done.set()
        if self._open is batch:
            self._open = None
        if self._newest is batch:
            self._newest = None


def _depends_on_count(outcome: SlotKey | KeyquorumError) -> bool:
    """Whether a request for fewer slots could succeed. If custodians disagree, the details have their reasons."""
    if not isinstance(outcome, KeyquorumError):
        return False
    return any(each.startswith(_DEPEND_ON_COUNT) for each in (outcome.reason, *outcome.details.values()))
