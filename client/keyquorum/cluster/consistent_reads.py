"""Gives a function that reads topics step by step all of its answers from one quorum (docs/spec/changes.md).

The coordinator can send each question to another quorum, or delay it. True answers could then add up to a state that
the ledger has never had.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import wraps
from typing import Concatenate, Protocol

from keyquorum.cluster.changes import Reading
from keyquorum_core.changes.topics import Topic


class TopicReader(Protocol):
    """The part of :class:`keyquorum.cluster.changes.ClusterChanges` that reads topics."""

    async def read(self, topics: Iterable[Topic], *, contents: bool = False) -> Reading: ...


class _NotAskedError(Exception):
    """The last question lacks something that the function needs."""


class _LastReading:
    """Answers from one reading, and notes what the next question must have."""

    def __init__(self) -> None:
        self.topics = set[Topic]()
        self.contents = False
        self.reading: Reading | None = None

    async def read(self, topics: Iterable[Topic], *, contents: bool = False) -> Reading:
        missing = set(topics) - self.topics
        if self.reading is None or missing or (contents and not self.contents):
            self.topics |= missing
            self.contents |= contents
            raise _NotAskedError
        return self.reading


def from_one_reading[**P, T](
    function: Callable[Concatenate[TopicReader, P], Awaitable[T]],
) -> Callable[Concatenate[TopicReader, P], Coroutine[None, None, T]]:
    """When the function needs a new topic, ask for that and all earlier ones, and run it again. It must only read."""

    @wraps(function)
    async def run(changes: TopicReader, /, *given: P.args, **named: P.kwargs) -> T:
        if isinstance(changes, _LastReading):  # the caller begins again
            return await function(changes, *given, **named)
        last = _LastReading()
        while True:
            with suppress(_NotAskedError):
                return await function(last, *given, **named)
            last.reading = await changes.read(tuple(last.topics), contents=last.contents)

    return run
