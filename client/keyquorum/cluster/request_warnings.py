"""Collects the library's warnings for one request, because the users of a server do not see its log."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_MOST: Final = 20  # a task that a request has started can go on for a long time
_COLLECTED: Final = ContextVar[list[str] | None]("collected warnings", default=None)


@contextmanager
def collecting_warnings() -> Iterator[list[str]]:
    """The list gets the warnings of this block, and of the tasks that it starts. They are logged all the same."""
    logging.getLogger("keyquorum").addFilter(_collect)
    token = _COLLECTED.set(found := list[str]())
    try:
        yield found
    finally:
        _COLLECTED.reset(token)


def pass_on(warnings: list[str]) -> None:
    """Give this request the warnings that another block has collected."""
    if (found := _COLLECTED.get()) is not None:
        found += [each for each in warnings if each not in found]


def _collect(record: logging.LogRecord) -> bool:
    found = _COLLECTED.get()
    if found is not None and record.levelno >= logging.WARNING and len(found) <= _MOST:
        text = record.getMessage().removeprefix("warning: ") if len(found) < _MOST else "the log has more warnings"
        if text not in found:
            found.append(text)
    return True
