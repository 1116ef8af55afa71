"""A coroutine that is also a context manager, so that callers can write ``async with client.result(…)``.

``with await client.result(…)`` works, too.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractContextManager
from typing import Any


class ClosingCoroutine[T: AbstractContextManager[Any]](Coroutine[Any, Any, T]):
    """A coroutine whose value is closed at the end of an ``async with`` block. Tasks can run it like any other."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work = work

    def __await__(self) -> Generator[Any, None, T]:
        return self._work.__await__()

    def send(self, value: Any, /) -> Any:
        return self._work.send(value)

    def throw(self, *error: Any) -> Any:
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    async def __aenter__(self) -> T:
        self._value = await self._work
        self._value.__enter__()
        return self._value

    async def __aexit__(self, *error: Any) -> None:
        self._value.__exit__(*error)


def opens[**P, T: AbstractContextManager[Any]](
    method: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, ClosingCoroutine[T]]:
    """Decorates an asynchronous method that returns something to close."""

    @functools.wraps(method)
    def call(*given: P.args, **named: P.kwargs) -> ClosingCoroutine[T]:
        return ClosingCoroutine(method(*given, **named))

    return call
