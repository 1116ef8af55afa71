"""Runs slow computations in a separate thread, so that releases are not delayed. Ceremony steps and the verification of
large documents use it.

A step is a coroutine. It passes pure computations, such as signatures, sealed blobs and thousands of seeds, to its
:class:`Work`. It reads and writes the keystore itself, in the keystore's thread, where no release and no other step
runs at the same time. With :func:`on_the_spot` as its work a step never waits, and :func:`at_once` can call it like a
function.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any


async def on_the_spot[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """The :class:`Work` that calls the function immediately, in the same thread."""
    return function(*args, **kwargs)


def at_once[T](step: Coroutine[Any, Any, T]) -> T:
    """Run a step that uses :func:`on_the_spot`, and return its result."""
    try:
        step.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    step.close()
    raise RuntimeError("a step waited, although its work runs in the same thread")


class WorkThread:
    """The :class:`Work` that uses one separate thread for everything of a kind, such as all ceremonies, so that they
    never use more than one core.

    If the caller of a step gives up during the work, the step ends without storing anything.
    """

    def __init__(self, name: str) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=name)

    async def __call__[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, partial(function, *args, **kwargs))

    def close(self) -> None:
        """Cancel waiting calls, and return after the running one has ended."""
        self._thread.shutdown(wait=True, cancel_futures=True)
