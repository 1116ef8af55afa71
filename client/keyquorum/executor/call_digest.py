"""A digest of a function's call that is the same in every process, for idempotency keys.

It covers the arguments, the function's code, and what that code uses from its own module, the files and variables of
``modules``, the settings of libraries, and the time zone. Other code counts by its name.
"""

from __future__ import annotations

import dis
import inspect
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cached_property, partialmethod, singledispatchmethod
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import cloudpickle

from keyquorum.executor.inherited.fingerprints import ValueDigests
from keyquorum.executor.inherited.library_settings import changed_settings
from keyquorum.executor.inherited.module_variables import CACHED
from keyquorum.executor.module_values import ModuleValues
from keyquorum.executor.pickling import RunsAsJob, is_sent_by_value
from keyquorum.executor.variables import class_variables
from keyquorum_core.encoding.transcript import H

_LABEL = "keyquorum/v1/function-call"


def call_digest(
    function: Callable[..., object],
    arguments: tuple[Any, ...],
    keywords: dict[str, Any],
    modules: ModuleValues | None = None,
) -> bytes:
    """The call must be one that can be pickled."""
    # A wrapper can give the arguments other defaults or another meaning, and its code counts too.
    bound = inspect.signature(function, follow_wrapped=False).bind(*arguments, **keywords)
    bound.apply_defaults()
    call: tuple[object, ...] = function, dict(bound.arguments)
    if modules is not None and modules.project.files:
        call += sorted(modules.project.files.items()), modules.contents()
    per_machine = modules.project.per_machine if modules is not None else ()
    if settings := changed_settings(left_out=per_machine):
        call += (settings,)
    if (time.timezone or time.daylight) and "TZ" not in per_machine:
        call += (time.timezone, time.altzone, time.tzname)
    return _Digests(getattr(function, "__module__", "")).of(call)


class _Digests(ValueDigests):
    def __init__(self, own_module: str) -> None:
        super().__init__()
        self._own_module = own_module

    def _hash(self, *parts: bytes) -> bytes:
        return H(_LABEL, *parts)

    def _members(self, value: Any) -> Iterable[object]:
        if isinstance(value, ModuleType):
            is_sent = value.__name__ != "__main__" and is_sent_by_value(value.__name__)
            sent = {name: member for name, member in vars(value).items() if is_sent and not name.startswith("__")}
            return [value.__name__, sent] if sent else [value.__name__]
        if isinstance(value, CodeType):
            return [value.co_code, value.co_consts, value.co_names]
        if isinstance(value, type | FunctionType):
            if _is_found_by_name(value) and value.__module__ != self._own_module:
                return [value.__module__, value.__qualname__]
            return [value.__qualname__, *(_of_class(value) if isinstance(value, type) else _of_function(value))]
        if isinstance(value, RunsAsJob | CACHED):  # these wrappers do not change the result
            return [vars(value)["__wrapped__"]]
        if isinstance(value, MethodType) and getattr(value.__self__, value.__func__.__name__, None) != value:
            return [value.__self__, value.__func__]
        try:
            return self._reduced(value)
        except TypeError:
            return [cloudpickle.dumps(value)]


def _is_found_by_name(value: type | FunctionType) -> bool:
    """A wrapper can have the name of the function that it wraps."""
    found: Any = sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    if isinstance(found, RunsAsJob | CACHED):
        found = vars(found)["__wrapped__"]
    is_built_in = value.__module__ == "builtins"  # such as the class of None
    return (found is value or is_built_in) and not is_sent_by_value(value.__module__)


def _of_class(kind: type) -> list[object]:
    """Its bases, methods and variables."""
    if issubclass(kind, Enum):
        return [{name: member.value for name, member in kind.__members__.items()}, _methods(kind)]
    return [kind.__bases__, class_variables(kind), _methods(kind)]


def _methods(kind: type) -> dict[str, object]:
    members = {name: _code_in(name, member) for name, member in vars(kind).items()}
    return {name: member for name, member in members.items() if member is not None}


def _code_in(name: str, member: Any) -> object:
    """A method with its decorators, whose arguments can change the result. None for any other member."""
    if name == "__annotate_func__":  # Python 3.14 adds it, and its closure has the class's line number and addresses
        return None
    if isinstance(member, property):
        return (member.fget, member.fset, member.fdel) if member.fset or member.fdel else member.fget
    if isinstance(member, partialmethod):
        return member.func, member.args, member.keywords
    if isinstance(member, singledispatchmethod):
        return dict(member.dispatcher.registry)
    if isinstance(member, cached_property):
        return member.func
    if isinstance(member, staticmethod | classmethod | CACHED):
        return member.__wrapped__
    if not inspect.isfunction(member):
        return None
    return inspect.unwrap(member) if name == "__repr__" else member  # that of a dataclass notes the running threads


def _of_function(function: FunctionType) -> list[object]:
    names = sorted(set(_names_in(function.__code__)) & function.__globals__.keys())
    used = {name: function.__globals__[name] for name in names if not name.startswith("__")}
    members = [function.__code__, function.__defaults__, function.__kwdefaults__, used, *_closure(function)]
    attributes = {name: value for name, value in vars(function).items() if not name.startswith("__")}
    return [*members, attributes] if attributes else members


def _names_in(code: CodeType) -> Iterator[str]:
    """The global variables that the code reads."""
    yield from (step.argval for step in dis.get_instructions(code) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _closure(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it has no value yet
            yield cell.cell_contents
