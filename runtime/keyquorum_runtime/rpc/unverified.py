"""The type of what only the coordinator says. The connections of client, worker and agent return every answer in it.

A ``Claimed[T]`` has no members and is no ``T``, so the type checker keeps it away from signatures, keys and results.
It cannot be dropped either, because the caller would then report a success that nobody confirmed. There are four ways
out: :func:`to_verify`, :func:`shown`, :func:`hint` and :func:`ignored`. Search for them to review what is believed.

Only the type checker sees the type. A running program has the plain value.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from typing import NoReturn, cast, final


@final
class UnverifiedValue[T]:
    """A value that the coordinator chose. No object has this class."""

    def __await__(self) -> Generator[None, None, UnverifiedValue[T]]:
        """Makes mypy refuse a statement that drops the value (``unused-awaitable``)."""
        raise NotImplementedError

    def __init__(self, never: NoReturn) -> None: ...


def as_unverified[T](value: T) -> UnverifiedValue[T]:
    """Mark an answer of the coordinator."""
    return cast("UnverifiedValue[T]", value)


def part[T, U](claimed: UnverifiedValue[T], pick: Callable[[T], U]) -> UnverifiedValue[U]:
    """A member of a claim, which is a claim too."""
    return as_unverified(pick(cast("T", claimed)))


def parts[T, U](claimed: UnverifiedValue[T], pick: Callable[[T], Iterable[U]]) -> list[UnverifiedValue[U]]:
    """The elements of a list in a claim."""
    return [as_unverified(each) for each in pick(cast("T", claimed))]


def to_verify[T](claimed: UnverifiedValue[T]) -> T:
    """The value, for a function that checks its signatures or its digest before anything depends on it."""
    return cast("T", claimed)


def shown[T](claimed: UnverifiedValue[T]) -> T:
    """The value, for people to read as the coordinator's word: lists, states and progress."""
    return cast("T", claimed)


def hint[T](claimed: UnverifiedValue[T]) -> T:
    """The value, to choose the next request: a page, an offset, whether to wait. A lie can only stop the work."""
    return cast("T", claimed)


def ignored[T](claimed: UnverifiedValue[T]) -> None:
    """Drop an answer. Either custodians confirm the call later, or it changes only what the coordinator stores."""
