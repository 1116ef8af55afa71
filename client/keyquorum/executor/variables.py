"""The global and class variables of a warm job. keyquorum need not be installed there.

Rule: a variable keeps its value in the job until the caller changes it. If both have changed the same object in place,
neither value is right, so the call fails. :mod:`keyquorum.executor.snapshots` is the caller's side.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import importlib.util
import io
import mmap
import pickle
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import cloudpickle

from .inherited import SettingError
from .inherited.module_variables import CACHED, Absent, holder_at, read, shared_name, write

Place = tuple[Any, str]
"""The module or class that has a variable, and the variable's name. In ``modules``, an address stands for the first."""

LARGE_BUFFER = 4 << 20
"""From this size on, an array's memory travels beside the pickle, and is not copied out of it."""
_UNCHANGEABLE = (type(None), int, float, complex, str, bytes, ModuleType, type, CACHED)
_PYTHONS_OWN = re.compile(r"_.*_|_abc_impl")


class _Snapshot(NamedTuple):
    """One value that the caller has given a variable."""

    place: Place
    identity: int
    """It stays the same while the caller changes the object in place."""
    value: object
    objects: dict[int, object]
    """What later snapshots can refer to, by its index in the pickle's memo."""


class _Taken(NamedTuple):
    """What the job has last taken over from the caller."""

    part: int
    identity: int
    digest: bytes


_modules: dict[str, ModuleType] = {}
_parts: dict[int, bytes | memoryview] = {}
_snapshots: dict[int, _Snapshot] = {}
_taken: dict[Place, _Taken] = {}
_adopted: dict[tuple[int, int], object] = {}
"""The job's own values in ``modules`` that equal the caller's, by the references that other snapshots have to those."""
_originals: dict[Place, object] = {}
"""What the variables in ``modules`` were before a call has changed them."""


def allocate(size: int) -> memoryview:
    """Writable memory. As NumPy does, this asks for huge pages: page faults would take longer than a copy."""
    if size < LARGE_BUFFER or not hasattr(mmap, "MADV_HUGEPAGE"):
        return memoryview(bytearray(size))
    memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(memory)


def copy_of(data: bytes | memoryview) -> memoryview:
    copy = allocate(len(data))
    copy[:] = data
    return copy


def module(key: str, name: str, package: str | None) -> ModuleType:
    """The job's copy of one of the caller's modules. It has only the variables that calls have named."""
    if key not in _modules:
        copy = _modules[key] = ModuleType(name)
        vars(copy).update(__package__=package, __builtins__=__builtins__)
        # A pool that a call starts looks up its tasks by the name of their module.
        if name == "__main__":
            copy.__spec__ = importlib.util.find_spec(f"{__package__}.spawned")
            sys.modules[name] = copy
        elif "." not in name and name not in sys.modules and importlib.util.find_spec(name) is None:
            sys.modules[name] = copy
    return _modules[key]


def cached(function: Any, settings: dict[str, Any]) -> Any:
    return functools.lru_cache(**settings)(function)


def empty_cell() -> CellType:
    return CellType()


def fill_cell(cell: CellType, content: list[object]) -> None:
    (cell.cell_contents,) = content


def array_view(owner: Any, shape: Any, dtype: Any, offset: int, strides: Any, is_writeable: bool) -> Any:
    view = type(owner)(shape, dtype, owner.ravel("K").view("u1"), offset, strides)
    view.flags.writeable &= is_writeable
    return view


def untyped_storage(content: bytearray | memoryview) -> Any:
    storage = importlib.import_module("torch").UntypedStorage(len(content))
    ctypes.memmove(storage.data_ptr(), (ctypes.c_char * len(content)).from_buffer(content), len(content))
    return storage


def typed_storage(storage: Any, dtype: Any) -> Any:
    return sys.modules["torch"].storage.TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True)


def set_gradient(tensor: Any, gradient: list[Any]) -> None:
    (tensor.grad,) = gradient


def memory_owner(value: Any) -> Any:
    """The NumPy array whose memory the array ``value`` uses, if a job can rebuild it as such a view. Otherwise None."""
    kind = type(value)
    if kind is not getattr(sys.modules.get("numpy"), "ndarray", None) or type(owner := value.base) is not kind:
        return None
    return owner if value.size and owner.flags.forc and not owner.dtype.hasobject else None


def reduce_view(view: Any) -> tuple[Any, ...]:
    offset = view.__array_interface__["data"][0] - view.base.__array_interface__["data"][0]
    return array_view, (view.base, view.shape, view.dtype, offset, view.strides, view.flags.writeable)


def reduce_memory(value: Any) -> Any:
    """Pickles arrays and tensors so that those which share their memory still do so in the job.

    A part of an array is left to NumPy, which copies it: the rest may be large, or not meant to leave the caller."""
    if (owner := memory_owner(value)) is not None and value.flags.forc and value.nbytes == owner.nbytes:
        return reduce_view(value)
    if (torch := sys.modules.get("torch")) is None or not str(type(value).__module__).startswith("torch"):
        return NotImplemented
    if type(value) is torch.storage.TypedStorage:
        return typed_storage, (value._untyped_storage, value.dtype)
    if type(value) is torch.UntypedStorage and value.device.type == "cpu" and value.nbytes():
        memory = (ctypes.c_char * value.nbytes()).from_address(value.data_ptr())
        return untyped_storage, (pickle.PickleBuffer(memory),)
    if type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_leaf and value.grad is not None:
        return *value.__reduce_ex__(pickle.HIGHEST_PROTOCOL), [value.grad], None, None, set_gradient
    return NotImplemented


@functools.cache
def sentinel(number: int) -> object:
    """A bare ``object()`` is only compared by identity, so it is the same one in every call."""
    return object()


def class_variables(kind: type) -> dict[str, Any]:
    """The members of a class that are neither methods nor Python's own."""
    members = {} if issubclass(kind, Enum) else vars(kind)
    named = {name: value for name, value in members.items() if not _PYTHONS_OWN.fullmatch(name)}
    return {name: value for name, value in named.items() if not hasattr(type(value), "__get__")}


def walk(values: list[Any], is_own: Callable[[FunctionType], bool], update: Callable[[memoryview], object]) -> Any:
    """Gives ``update`` bytes that differ after a change in place, and returns the memo of all objects in ``values``.

    ``is_own`` says whether a function travels with its closure and defaults."""
    pickler = _ContentPickler(SimpleNamespace(write=lambda data: update(pickle.PickleBuffer(data).raw())))
    pickler.is_own = is_own
    pickler.dump([None if isinstance(value, _UNCHANGEABLE) else value for value in values])
    return pickler.memo


class _ContentPickler(cloudpickle.Pickler):  # type: ignore[misc]
    is_own: Callable[[FunctionType], bool]

    def reducer_override(self, value: Any) -> Any:
        """Classes, modules and functions have variables of their own, so they count by their identity."""
        if isinstance(value, FunctionType) and self.is_own(value):
            state = id(value.__code__), value.__defaults__, value.__kwdefaults__, value.__closure__, vars(value)
            return int, (id(value),), state
        if value is int:
            return NotImplemented
        if isinstance(value, FunctionType | ModuleType | type | CACHED) or shared_name(value):
            return int, (id(value),)
        with contextlib.suppress(Exception):
            if (reduced := reduce_memory(value)) is NotImplemented:
                reducer = self.dispatch_table.get(type(value))
                reduced = reducer(value) if reducer else value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
            if type(reduced) is tuple:
                return reduced
        return int, (id(value),), getattr(value, "__dict__", None)  # such as a lock, or a client that has one


def _empty_class(metaclass: type, name: str, bases: tuple[type, ...], *rest: Any) -> Any:
    """The caller's hooks for new classes do not run again. They ran at home, and what they changed travels."""
    sent = cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS
    places = {(parent, "__init_subclass__") for base in bases for parent in getattr(base, "__mro__", ())}
    places |= {(parent, hook) for parent in metaclass.__mro__ for hook in ("__new__", "__init__")}
    hooks = {(kind, hook): vars(kind)[hook] for kind, hook in places if kind in sent and hook in vars(kind)}
    for kind, hook in hooks:
        type.__delattr__(kind, hook)
    try:
        return cloudpickle.cloudpickle._make_skeleton_class(metaclass, name, bases, *rest)
    finally:
        for (kind, hook), method in hooks.items():
            type.__setattr__(kind, hook, method)


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("cloudpickle.cloudpickle", "_make_skeleton_class"):
            return _empty_class
        # This package has another name in a job.
        return super().find_class(re.sub(r"^keyquorum\.executor(?=\.)", __package__, module), name)

    def persistent_load(self, reference: Any) -> Any:
        """An object of an earlier snapshot."""
        part, index = reference
        return _adopted[reference] if reference in _adopted else _snapshot(part).objects[index]


class _Joined(io.RawIOBase):
    """Reads pieces as one file, without joining them in memory."""

    def __init__(self, pieces: Iterable[bytes | memoryview]) -> None:
        self._pieces = deque(memoryview(piece) for piece in pieces if piece)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._pieces:
            return 0
        piece = self._pieces.popleft()
        size = min(len(piece), len(buffer))
        buffer[:size] = piece[:size]
        if size < len(piece):
            self._pieces.appendleft(piece[size:])
        return size


def keep_part(number: int, content: bytes | memoryview) -> None:
    if number not in _snapshots:  # the caller sends its parts again after a lost connection
        _parts[number] = content


def forget_part(number: int) -> None:
    _parts.pop(number, None)
    _snapshots.pop(number, None)


def forget_all_parts() -> None:
    _parts.clear()
    _snapshots.clear()


def load_part(number: int) -> Any:
    return _Unpickler(io.BufferedReader(_Joined([_parts[number]]))).load()


def load_invocation(layout: list[Any], buffers: list[int], classes: int) -> Any:
    """Returns a call's function, arguments and keywords."""
    pieces = (_parts[piece] if type(piece) is int else piece for piece in layout)
    unpickler = _Unpickler(io.BufferedReader(_Joined(pieces)), buffers=(copy_of(_parts[part]) for part in buffers))
    invocation = unpickler.load()
    for _ in range(classes):  # loading a class gives it the methods that the caller's class has now
        unpickler.load()
    return invocation


def _snapshot(part: int) -> _Snapshot:
    if part not in _snapshots:
        unpickler = _Unpickler(io.BufferedReader(_Joined([_parts[part]])))
        place, identity, value = unpickler.load()
        memo = unpickler.memo.copy()
        _snapshots[part] = _Snapshot(place, identity, value, {index: memo[index] for index in unpickler.load()})
        del _parts[part]
    return _snapshots[part]


def take_over_all(parts: list[int], are_equal: Callable[[object, object], bool], *, is_last: bool) -> None:
    """Takes over the variables that the caller has changed. A retried call can be older than the previous one, so it
    gets back the values in ``modules`` that only later calls have changed."""
    places = {_snapshot(part).place for part in parts}
    for place in _originals.keys() - places:
        write(_holder_of(place), place[1], _originals.pop(place))
        _taken.pop(place, None)
    for part in parts:
        place = _snapshot(part).place
        if (holder := _holder_of(place)) is Absent:  # the job cannot import this module
            continue
        if type(place[0]) is tuple:
            _originals.setdefault(place, read(holder, place[1]))
        take_over(part, are_equal, is_last=is_last)


def take_over(part: int, are_equal: Callable[[object, object], bool], *, is_last: bool = False) -> None:
    place, identity, value, _ = _snapshot(part)
    holder, name = _holder_of(place), place[1]
    taken = _taken.get(place)
    if taken is not None and taken.part == part:
        return
    if taken is not None and taken.identity == identity and _digest(own := read(holder, name)) != taken.digest:
        conflict = f"both the caller and the job have changed `{name}` in place. Assign it another object to replace"
        if type(place[0]) is not tuple:
            raise RuntimeError(f"{conflict} the job's, or let the initializer create the job's own under another name")
        if not are_equal(own, value):
            raise SettingError(f"{conflict} the job's, or keep the job's with per_machine=[{name!r}]")
    write(holder, name, value)
    _taken[place] = _Taken(part, identity, b"" if is_last else _digest(value))


def adopt(place: Place, part: int, identity: int, reference: tuple[int, int] | None, own: object) -> None:
    """The job's own value stands for this snapshot, which equals it."""
    _taken[place] = _Taken(part, identity, _digest(own))
    if reference is not None:
        _adopted.setdefault(reference, own)


def _holder_of(place: Place) -> Any:
    return holder_at(place[0]) if type(place[0]) is tuple else place[0]


def is_from_caller(namespace: dict[str, Any]) -> bool:
    """Whether these are the global variables of code that has come with a call."""
    return any(namespace is vars(copy) for copy in _modules.values())


def _digest(value: object) -> bytes:
    digest = hashlib.sha256()
    with contextlib.suppress(Exception):  # the job can have put anything into it
        walk([value], lambda function: is_from_caller(function.__globals__), digest.update)
        return digest.digest()
    return b"unknown"
