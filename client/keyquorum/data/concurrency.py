"""Works on several data sets at the same time, so that they wait for a distant cluster together."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from keyquorum_core.errors import KeyquorumError

DATA_SETS_AT_ONCE: Final = 8


def in_threads[Item, Result](
    call: Callable[[Item], Result], items: Sequence[Item]
) -> Iterator[tuple[Item, Result | KeyquorumError]]:
    """Yield each item with its result or its error, in order. ``call`` may use the synchronous client."""
    from concurrent.futures import ThreadPoolExecutor

    def attempt(item: Item) -> Result | KeyquorumError:
        try:
            return call(item)
        except KeyquorumError as error:
            return error

    threads = ThreadPoolExecutor(DATA_SETS_AT_ONCE)
    try:
        yield from zip(items, threads.map(attempt, items), strict=True)
    finally:  # after an interruption, closing the client ends the calls that have begun
        threads.shutdown(wait=False, cancel_futures=True)
