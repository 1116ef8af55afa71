"""Digests of values that are the same in every process.

Pickles of equal values differ: in the order of sets, in the paths of source files, and in the random ids of classes.
"""

from __future__ import annotations

import copyreg
import hashlib
import io
import marshal
import os
import pickle
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import Executor
from pathlib import PurePath
from tempfile import TemporaryDirectory
from threading import Thread
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

from ..variables import reduce_memory
from .module_variables import WRAPPERS, read, shared_name, top_level

_NUMBERS = {bool, int, float, complex}


class ValueDigests(ABC):
    """Takes built-in containers apart. A subclass says what counts in all other objects."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[object, bytes]] = {}  # it keeps each value, so that no other gets its id

    def of(self, value: Any) -> bytes:
        kind = type(value)
        if kind in (bytes, bytearray, pickle.PickleBuffer):
            return self._hash(b"bytes", hashlib.sha256(value).digest())
        if value is None or kind in (bool, int, float, complex, str):
            return self._hash(b"plain", (hex(value) if kind is int else ascii(value)).encode())
        if id(value) not in self._known:
            self._known[id(value)] = value, self._hash(b"cycle")
            parts = hashlib.sha256(b"".join(self._parts(value))).digest()
            self._known[id(value)] = value, self._hash(kind.__qualname__.encode(), parts)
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

    @abstractmethod
    def _hash(self, *parts: bytes) -> bytes: ...

    @abstractmethod
    def _members(self, value: Any) -> Iterable[object]: ...

    @staticmethod
    def _reduced(value: Any) -> list[object]:
        """What a pickle of the value would contain."""
        reducer: Any = copyreg.dispatch_table.get(type(value))
        reduced = reducer(value) if reducer else value.__reduce_ex__(4)
        if isinstance(reduced, str):
            return [reduced, value.__wrapped__] if hasattr(value, "__wrapped__") else [reduced]
        return [list(part) if isinstance(part, Iterator) else part for part in reduced]


def fingerprint(value: object, packages: Collection[str], roots: Collection[str]) -> bytes:
    """A digest of a variable in one of ``packages``. Paths count relative to ``roots``, the folders that hold those."""
    try:
        return _Fingerprints(packages, roots).of(value)
    except Exception:  # such a value equals no other
        return os.urandom(32)


class _Fingerprints(ValueDigests):
    """A lock, connection, stream, pool or temporary folder counts only by its type: each process needs its own."""

    def __init__(self, packages: Collection[str], roots: Collection[str]) -> None:
        super().__init__()
        self._packages = packages
        self._roots = tuple(sorted((f"{root}/" for root in roots), key=len, reverse=True))

    def of(self, value: Any) -> bytes:
        kind = type(value)
        if kind is str and (path := f"{value}/").startswith(self._roots):
            root = next(root for root in self._roots if path.startswith(root))
            return self._hash(b"in the project", super().of(path.removeprefix(root)))
        if issubclass(kind, PurePath):
            return self._hash(b"path", self.of(value.as_posix()))
        if issubclass(kind, io.IOBase) and kind not in (io.BytesIO, io.StringIO):
            return self._hash(b"stream")
        if issubclass(kind, (Executor, Thread, TemporaryDirectory)):
            return self._hash(b"of the process", self.of(kind))
        return super().of(value)

    def _hash(self, *parts: bytes) -> bytes:
        return hashlib.sha256(b"\0".join(parts)).digest()

    def _parts(self, value: Any) -> Iterable[bytes]:
        if type(value) in (list, tuple) and set(map(type, value)) <= _NUMBERS:
            return [marshal.dumps(value, 2)]  # this version has no references
        return super()._parts(value)

    def _members(self, value: Any) -> Iterable[object]:
        kind = type(value)
        if name := shared_name(value):
            return name
        if issubclass(kind, ModuleType):
            return [value.__name__]
        if issubclass(kind, type):
            return [value.__module__, value.__qualname__]
        if kind is FunctionType:
            return self._members_of_function(value)
        if kind is CodeType:
            return [value.co_code, value.co_consts, value.co_names]
        if kind in WRAPPERS:
            return [value.__wrapped__]
        if kind is property:
            return [value.fget, value.fset]
        if kind is MethodType:
            return [value.__self__, value.__func__]
        if kind is MappingProxyType:
            return [dict(value)]
        try:
            reduced = reduce_memory(value)
            return self._reduced(value) if reduced is NotImplemented else [reduced[1:]]
        except RecursionError:
            raise
        except Exception:
            return [getattr(value, "__dict__", None)]

    def _members_of_function(self, function: FunctionType) -> list[object]:
        """The defaults and cells of a named function are variables of their own."""
        code, package = function.__code__, top_level(function.__globals__)
        if "<" in function.__qualname__ or package == "__main__":
            cells = [read(cell, "cell_contents") for cell in function.__closure__ or ()]
            return [package, code, function.__defaults__, function.__kwdefaults__, cells, vars(function)]
        members: list[object] = [package, function.__qualname__]
        # Another patch release of Python can compile the same file to other instructions.
        if package in self._packages and not code.co_filename.startswith("<"):
            constants = [constant for constant in code.co_consts if type(constant) is not CodeType]
            members += [code.co_qualname, code.co_names, constants]
        return [*members, *map(vars(function).get, ("__wrapped__", "registry"))]  # the second is `singledispatch`'s
