"""Job arrays: one job for each index, all from the same folder.

Each job has a manifest and a key of its own, so a worker learns nothing about the results of the others.
"""

from __future__ import annotations

import asyncio
import itertools
import operator
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from keyquorum.arguments import wrong
from keyquorum.jobs.job import ARRAY_INDEX
from keyquorum.jobs.submitted import SubmittedJob
from keyquorum_core.errors import KeyquorumError

__all__ = ["indexes_of", "submit_all"]

MAX_ARRAY: Final = 10_000
_AT_ONCE: Final = 8
_RANGE: Final = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9})(?::([1-9][0-9]{0,8}))?)?")


def indexes_of(array: str | Iterable[int]) -> tuple[int, ...]:
    """The indexes in ``0-99``, ``1,5,7`` or ``0-20:5``, or in a collection. Raises :class:`MalformedError`."""
    try:
        given = itertools.chain.from_iterable(map(_range, array.split(","))) if isinstance(array, str) else array
        found = tuple(map(operator.index, itertools.islice(given, MAX_ARRAY + 1)))
    except (TypeError, ValueError):
        found = ()
    if not 0 < len(set(found)) == len(found) <= MAX_ARRAY or min(found) < 0:
        raise wrong("array", f"at most {MAX_ARRAY} different indexes, such as 0-99, 1,5,7 or 0-20:5", array)
    return found


def _range(text: str) -> range:
    match = _RANGE.fullmatch(text.strip())
    if match is None or not (found := range(int(match[1]), int(match[2] or match[1]) + 1, int(match[3] or 1))):
        raise ValueError(text)
    return found


async def submit_all(
    indexes: tuple[int, ...], submit: Callable[[dict[str, str]], Awaitable[SubmittedJob]]
) -> dict[int, SubmittedJob]:
    """Call ``submit`` with the variables of each index. After an error, no more jobs are submitted."""
    done: dict[int, SubmittedJob] = {}
    errors: list[KeyquorumError] = []

    async def work(pending: Iterable[int]) -> None:
        for index in pending:
            if errors:
                return
            try:
                done[index] = await submit({ARRAY_INDEX: str(index), "KEYQUORUM_ARRAY_SIZE": str(len(indexes))})
            except KeyquorumError as error:
                errors.append(error)

    await work(indexes[:1])  # alone, so that a mistake is refused once, and the others find its packages cached
    rest = iter(indexes[1:])
    await asyncio.gather(*(work(rest) for _ in range(_AT_ONCE)))
    if errors and done:
        errors[0].details["submitted"] = " ".join(f"{index}={job.id}" for index, job in sorted(done.items()))
        errors[0].next_step = f"{len(done)} jobs of the array were submitted and go on. {errors[0].next_step}".strip()
    if errors:
        raise errors[0]
    return {index: done[index] for index in indexes}
