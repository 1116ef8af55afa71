"""Lists, reads and writes the variables of a module, of its classes and of its functions."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Iterator
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any

Address = tuple[Any, ...]
"""A module's name, and then the attributes and indexes that lead to a variable."""

CACHED: type[Any] = type(functools.cache(abs))
WRAPPERS = (FunctionType, CACHED, staticmethod, classmethod)


class Absent:
    """This class is the value of a variable that does not exist."""


def variables_of(module: ModuleType) -> Iterator[tuple[Address, Any]]:
    """Yields the address and the holder of each variable."""
    for name, value in list(vars(module).items()):
        if not name.startswith("__") and value is not sys.modules.get(f"{module.__name__}.{name}", Absent):
            yield from _with_members((module.__name__, name), module, value)


def _with_members(address: Address, holder: object, value: Any) -> Iterator[tuple[Address, Any]]:
    yield address, holder
    if not is_definition(value) or (value.__module__, value.__qualname__) != (address[0], ".".join(address[1:])):
        return
    if not isinstance(value, type):
        yield from _members_of_function(address, value)
    elif not issubclass(value, Enum):
        for name, member in list(vars(value).items()):
            if not name.startswith(("__", "_abc_")) or name in ("__init__", "__call__"):
                yield from _with_members((*address, name), value, member)


def _members_of_function(address: Address, function: Any) -> Iterator[tuple[Address, Any]]:
    """The state of a library's wrapper is left to the library."""
    if type(function) is FunctionType and top_level(function.__globals__) == address[0].partition(".")[0]:
        names = [name for name in ("__defaults__", "__kwdefaults__") if getattr(function, name)]
        names += [name for name in vars(function) if not name.startswith("__")]
        yield from (((*address, name), function) for name in names)
        for index, cell in enumerate(function.__closure__ or ()):
            yield (*address, "__closure__", index, "cell_contents"), cell
    if issubclass(type(function), WRAPPERS) and hasattr(function, "__wrapped__"):
        yield from _members_of_function((*address, "__wrapped__"), function.__wrapped__)


def is_definition(value: Any) -> bool:
    """Whether this is a class or a function that a pickle would only name."""
    return issubclass(type(value), (type, *WRAPPERS)) and "<" not in getattr(value, "__qualname__", "<")


def top_level(namespace: dict[str, Any]) -> str:
    return str(namespace.get("__name__")).partition(".")[0]


def shared_name(value: object) -> tuple[str, str] | None:
    """The name of an object that stands for a process's own state, such as ``os.environ`` or ``random.random``."""
    if value is os.environ:
        return "os", "environ"
    if type(value).__name__ in ("method", "builtin_function_or_method"):
        name = getattr(value, "__name__", "")
        for module in ("random", "numpy.random"):
            if getattr(sys.modules.get(module), name, None) is value:
                return module, name
    return None


def holder_at(address: Address) -> Any:
    """The module, class, function or cell at this address, or else :class:`Absent`."""
    holder = sys.modules.get(address[0], Absent)
    for step in address[1:]:
        holder = read(holder, step)
    return holder


def read(holder: Any, name: Any) -> Any:
    if isinstance(holder, ModuleType | type):
        return vars(holder).get(name, Absent)
    try:
        return holder[name] if type(name) is int else getattr(holder, name)
    except (AttributeError, LookupError, TypeError, ValueError):  # an empty cell raises the last one
        return Absent


def write(holder: Any, name: str, value: object) -> None:
    """A metaclass is bypassed, because it has already seen the assignment at home."""
    kind = type if isinstance(holder, type) else type(holder)
    if value is not Absent:
        kind.__setattr__(holder, name, value)  # type: ignore[call-arg]
    elif read(holder, name) is not Absent:
        kind.__delattr__(holder, name)  # type: ignore[call-arg]


def name_of(address: Address) -> str:
    """A function's defaults and cells are listed in ``per_machine`` under the function's name."""
    end = next((index for index, step in enumerate(address) if index and str(step).startswith("__")), len(address))
    return ".".join(address[:end])
