"""The global and class variables of a warm job. keyquorum need not be installed there.

Rule: a variable keeps its value in the job until the caller changes it. If both have changed the same object in place,
neither value is right, so the call fails.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import pickle
import re
from collections.abc import Callable
from enum import Enum
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import cloudpickle

Place = tuple[Any, str]
"""A namespace's key or a class, and a variable's name."""
Sent = dict[Place, tuple[int, bytes, object]]
"""Of each variable in a call: the number of the caller's object, the digest of its content there, and its value."""

CACHED: type[Any] = type(functools.cache(abs))
_UNCHANGEABLE = (type(None), int, float, complex, str, bytes, ModuleType, type, CACHED)
_PYTHONS_OWN = re.compile(r"_.*_|_abc_impl")


class _Taken(NamedTuple):
    """What the job has last taken over from the caller."""

    number: int
    digest_there: bytes
    digest_here: bytes


_namespaces: dict[str, dict[str, Any]] = {}
_classes: set[type] = set()
_taken: dict[Place, _Taken] = {}


def namespace(key: str, module: str, package: str | None) -> dict[str, Any]:
    """The global variables that all functions of one of the caller's modules share here."""
    return _namespaces.setdefault(key, {"__name__": module, "__package__": package, "__builtins__": __builtins__})


def cached(function: Any, settings: dict[str, Any]) -> Any:
    return functools.lru_cache(**settings)(function)


@functools.cache
def sentinel(number: int) -> object:
    """A bare ``object()`` is only compared by identity, so it is the same one in every call."""
    return object()


def class_variables(kind: type) -> dict[str, Any]:
    """The members of a class that are neither methods nor Python's own."""
    members = {} if issubclass(kind, Enum) else vars(kind)
    named = {name: value for name, value in members.items() if not _PYTHONS_OWN.fullmatch(name)}
    return {name: value for name, value in named.items() if not hasattr(type(value), "__get__")}


def content_digest(value: object, is_own: Callable[[FunctionType], bool]) -> bytes:
    """Differs after a change in place. ``is_own`` says whether a function travels with its closure and defaults."""
    if isinstance(value, _UNCHANGEABLE):
        return b""
    digest = hashlib.sha256()
    pickler = _ContentPickler(SimpleNamespace(write=lambda data: digest.update(pickle.PickleBuffer(data).raw())))
    pickler.is_own = is_own
    pickler.dump(value)
    return digest.digest()


class _ContentPickler(cloudpickle.Pickler):  # type: ignore[misc]
    is_own: Callable[[FunctionType], bool]

    def reducer_override(self, value: Any) -> Any:
        """Classes, modules and functions have variables of their own, so they count by their identity."""
        if isinstance(value, FunctionType) and self.is_own(value):
            return int, (id(value),), (value.__defaults__, value.__kwdefaults__, value.__closure__, vars(value))
        is_code = isinstance(value, FunctionType | ModuleType | type | CACHED) and value is not int
        return (int, (id(value),)) if is_code else NotImplemented


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return globals()[name] if module == "keyquorum.calls.variables" else super().find_class(module, name)


def load_call(content: bytes) -> Any:
    """Loading a call sets the caller's variables. Each then gets back its value here, unless the caller changed it."""
    held: dict[Place, object] = {}
    for key, variables in _namespaces.items():
        held |= {(key, name): value for name, value in variables.items()}
    for kind in _classes:
        held |= {(kind, name): value for name, value in class_variables(kind).items()}
    unpickler = _Unpickler(io.BytesIO(content))
    try:
        call = unpickler.load()
        sent: Sent = unpickler.load()
    finally:
        for place, value in held.items():
            _set(place, value)
    changed = {place: new for place, new in sent.items() if _taken.get(place, ())[:2] != new[:2]}
    for place, (number, _, _) in changed.items():
        _require_no_conflict(place, number, held)
    for place, (number, digest, value) in changed.items():
        _set(place, value)
        _taken[place] = _Taken(number, digest, _digest_here(value))
    return call


def _set(place: Place, value: object) -> None:
    holder, name = place
    if isinstance(holder, type):
        _classes.add(holder)
        type.__setattr__(holder, name, value)
    else:
        _namespaces[holder][name] = value


def _require_no_conflict(place: Place, number: int, held: dict[Place, object]) -> None:
    taken = _taken.get(place)
    if taken is not None and taken.number == number and _digest_here(held.get(place)) != taken.digest_here:
        raise RuntimeError(
            f"both the caller and the job have changed `{place[1]}` in place. Assign it another object to replace the"
            " job's, or let the initializer create the job's own under another name"
        )


def _digest_here(value: object) -> bytes:
    with contextlib.suppress(Exception):  # the job can have put anything into it
        return content_digest(
            value, lambda function: any(function.__globals__ is each for each in _namespaces.values())
        )
    return b"unknown"
