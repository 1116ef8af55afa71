"""Compiles the methods of dataclasses when they are first used, so that a command starts sooner.

Python 3.11 and 3.12 compile six methods for each frozen dataclass, one by one, while its module is imported. That is a
fifth of a quick command's time, and the command calls few of them. Later versions compile a class in one step, and
this module leaves them alone. The methods are Python's own: only the moment changes.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any

__all__ = ["install"]


class _LateMethod:
    """Stands in a class until someone looks it up, and then puts the real method in its place."""

    def __init__(self, create: Callable[..., FunctionType], name: str, *parts: Any, **named: Any) -> None:
        self.__name__ = name
        self._create = partial(create, name, *parts, **named)
        self._made: FunctionType | None = None

    def _method(self) -> FunctionType:
        if self._made is None:
            self._made = self._create()
        return self._made

    def __call__(self, *arguments: Any) -> Any:
        return self._method()(*arguments)  # the class has ``__repr__`` inside another function

    def __get__(self, instance: object, owner: type) -> Any:
        method = self._method()
        for each in owner.__mro__:
            if vars(each).get(self.__name__) is self:
                method.__qualname__ = f"{each.__qualname__}.{self.__name__}"
                setattr(each, self.__name__, method)
        return method.__get__(instance, owner)


def install() -> None:
    """Applies to all dataclasses that are defined from now on. Call it only in a process that is the command's own."""
    if sys.version_info < (3, 13):
        helpers = vars(dataclasses)
        helpers["_create_fn"] = partial(_LateMethod, helpers["_create_fn"])
