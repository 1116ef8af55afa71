"""A digest of a function's call that is the same in every process, for idempotency keys.

Pickles of equal calls differ: in the order of sets, in paths of source files, and in random ids of classes. The digest
covers the arguments, the function's code, and what that code uses from its own module. Other code counts by its name.
"""

from __future__ import annotations

import copyreg
import dis
import hashlib
import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cached_property
from types import CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle

from keyquorum.calls.variables import class_variables
from keyquorum_core.encoding.transcript import H

__all__ = ["call_digest"]

_LABEL = "keyquorum/v1/function-call"


def call_digest(function: Callable[..., object], arguments: tuple[Any, ...], keywords: dict[str, Any]) -> bytes:
    """The call must be one that can be pickled."""
    bound = inspect.signature(function).bind(*arguments, **keywords)
    bound.apply_defaults()
    return _Digests(getattr(function, "__module__", "")).of((function, dict(bound.arguments)))


class _Digests:
    def __init__(self, own_module: str) -> None:
        self._own_module = own_module
        self._known: dict[int, tuple[object, bytes]] = {}  # it keeps each value, so that no other gets its id

    def of(self, value: Any) -> bytes:
        kind = type(value)
        if kind in (bytes, bytearray):
            return H(_LABEL, b"bytes", hashlib.sha256(value).digest())
        if value is None or kind in (bool, int, float, complex, str):
            return H(_LABEL, b"plain", (hex(value) if kind is int else ascii(value)).encode())
        if id(value) not in self._known:
            self._known[id(value)] = value, H(_LABEL, b"cycle")
            parts = hashlib.sha256(b"".join(self._parts(value))).digest()
            self._known[id(value)] = value, H(_LABEL, kind.__qualname__.encode(), parts)
        return self._known[id(value)][1]

    def _parts(self, value: Any) -> Iterable[bytes]:
        kind = type(value)
        if kind in (list, tuple):
            return map(self.of, value)
        if kind in (set, frozenset):
            return sorted(map(self.of, value))
        if kind is dict:
            return (self.of(key) + self.of(item) for key, item in value.items())  # a function can see their order
        return map(self.of, self._members(value))

    def _members(self, value: Any) -> Iterable[object]:
        if isinstance(value, ModuleType):
            return [value.__name__]
        if isinstance(value, CodeType):
            return [value.co_code, value.co_consts, value.co_names]
        if isinstance(value, type | FunctionType):
            is_importable = "<" not in value.__qualname__ and value.__module__ != "__main__"
            if is_importable and value.__module__ != self._own_module:
                return [value.__module__, value.__qualname__]
            return [value.__qualname__, *(_of_class(value) if isinstance(value, type) else _of_function(value))]
        if callable(value) and hasattr(value, "__wrapped__"):  # a decorated function
            return [value.__wrapped__]
        try:
            reducer: Any = copyreg.dispatch_table.get(type(value))
            reduced = reducer(value) if reducer else value.__reduce_ex__(4)
        except TypeError:
            return [cloudpickle.dumps(value)]
        if isinstance(reduced, str):
            return [reduced]
        return [list(part) if isinstance(part, Iterator) else part for part in reduced]


def _of_class(kind: type) -> list[object]:
    """Its bases, methods and variables."""
    if issubclass(kind, Enum):
        return [{name: member.value for name, member in kind.__members__.items()}, _methods(kind)]
    return [kind.__bases__, class_variables(kind), _methods(kind)]


def _methods(kind: type) -> dict[str, object]:
    members = {name: inspect.unwrap(_function_in(member)) for name, member in vars(kind).items()}
    return {name: member for name, member in members.items() if inspect.isfunction(member)}


def _function_in(member: Any) -> Any:
    return member.func if isinstance(member, cached_property) else getattr(member, "fget", member)


def _of_function(function: FunctionType) -> list[object]:
    names = sorted(set(_names_in(function.__code__)) & function.__globals__.keys())
    used = {name: function.__globals__[name] for name in names if not name.startswith("__")}
    return [function.__code__, function.__defaults__, function.__kwdefaults__, used, *_closure(function)]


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
