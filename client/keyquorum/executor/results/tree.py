"""Reads a pickle that may contain only data, in two passes.

A pickle can call any object on its stack, and set its attributes. So the first pass builds only built-in containers and
inert nodes. The second pass replaces each node with its value, when the pickle can no longer touch it.
"""

from __future__ import annotations

import datetime
import importlib
import io
import pickle
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from types import FunctionType
from typing import Any, Final, cast

from keyquorum.executor.results import libraries, tables
from keyquorum.executor.results.classes import Classes, fill, has_active_methods, needs_pickle
from keyquorum.executor.results.limits import CopyBudget, check_opcodes
from keyquorum.executor.writer import PLAIN_CLASSES

WRITERS: Final = ("keyquorum_calls.writer", "keyquorum.executor.writer")
"""The writer's module in a job, and where keyquorum is installed."""
_FORMS: Final = libraries.FORMS | tables.FORMS
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes, bytearray})
_WITH_ZONE: Final = ("datetime", "time")
_COPYING: Final = ("deque", "OrderedDict", "Decimal")
"""The plain classes whose instances are as large as their arguments."""


def forms_with(classes: Classes) -> dict[str, Callable[..., object]]:
    """The function that rebuilds each form."""
    return _FORMS | {
        "named tuple": classes.named_tuple,
        "dataclass": classes.dataclass,
        "scipy result": classes.scipy_result,
        "enum": classes.enum,
        "exception": classes.exception,
    }


class ArrayUnpickler(pickle.Unpickler):
    def persistent_load(self, saved: Any) -> Any:
        """Releases before 0.5 stored the arrays of a function's value in NumPy's file format."""
        is_scalar, data = saved
        array = importlib.import_module("numpy.lib.format").read_array(io.BytesIO(data), allow_pickle=False)
        return array[()] if is_scalar else array


class _Node:
    """A value that is not rebuilt yet."""

    __slots__ = ("attributes", "form", "parts")

    def __init__(self, form: object, parts: tuple[object, ...]) -> None:
        self.form = form
        self.parts = parts
        self.attributes: object = None


class _NodeUnpickler(ArrayUnpickler):
    def __init__(self, data: bytes | memoryview, buffers: list[memoryview]) -> None:
        super().__init__(io.BytesIO(data), buffers=buffers)
        self.has_nodes = False
        self.budget = CopyBudget(len(data) + sum(map(len, buffers)))
        self.stand_ins: dict[Callable[..., object], type] = {}
        """The class behind each function that the pickle has got in its place."""

    def persistent_load(self, saved: Any) -> Any:
        return super().persistent_load(self.budget.spend_on(libraries.exactly(tuple, saved)))

    def find_class(self, module: str, name: str) -> Any:
        # The pickle can change the attributes of these functions, so each reader has its own.
        def rebuild(form: object, *parts: object) -> _Node:
            self.has_nodes = True
            return _Node(form, parts)

        def note_attributes(node: object, attributes: object) -> None:
            libraries.exactly(_Node, node).attributes = attributes

        def with_zone(*parts: object) -> object:
            is_pending = any(type(part) is _Node for part in parts)
            return rebuild(name, *parts) if is_pending else getattr(datetime, name)(*parts)

        def within_budget(*parts: object) -> object:
            return kind(*self.budget.spend_on(parts))

        if module in WRITERS and name in ("rebuild", "fill"):
            return rebuild if name == "rebuild" else note_attributes
        if name not in PLAIN_CLASSES.get(module, ()):
            raise needs_pickle(_class_behind(module, name))
        kind = super().find_class(module, name)
        if name not in (*_WITH_ZONE, *_COPYING):
            return kind
        stand_in = with_zone if name in _WITH_ZONE else within_budget
        self.stand_ins[stand_in] = kind
        return stand_in


def _class_behind(module: str, name: str) -> str:
    if module.startswith("cloudpickle"):
        return "a function or a class, or an instance of a class that is no dataclass"
    return f"{module}.{name}"


def read_data(data: bytes | memoryview, buffers: Iterable[memoryview] = ()) -> Any:
    """Raises :class:`RefusedError` for a value that is more than data, and any other error for a damaged one."""
    check_opcodes(data)
    unpickler = _NodeUnpickler(data, list(buffers))
    value = unpickler.load()
    builder = _Builder(unpickler.budget, unpickler.stand_ins) if unpickler.has_nodes or unpickler.stand_ins else None
    # The stand-ins refer to the unpickler. That cycle must not keep the pickle and its large parts alive.
    unpickler.memo.clear()
    del unpickler.stand_ins
    return value if builder is None else builder.value_of(value)


class _Builder:
    """The second pass. Shared objects stay shared, and mutable containers are changed in place."""

    def __init__(self, budget: CopyBudget, stand_ins: dict[Callable[..., object], type]) -> None:
        self._budget = budget
        self._stand_ins = stand_ins
        self._classes = forms_with(Classes())
        self._built: dict[int, tuple[object, object, type | None]] = {}
        """By the id of a node or container: the original, its value, and a class in it that has active methods."""
        self._active: type | None = None
        """Such a class in the value that is being built."""

    def value_of(self, item: Any) -> Any:
        if type(item) in _SCALARS:
            return item
        if id(item) not in self._built:
            outer, self._active = self._active, None
            value = self._build(item)
            self._built[id(item)] = item, value, self._active
            self._active = outer
        _, value, active = self._built[id(item)]
        self._active = self._active or active
        return value

    def _passive_value_of(self, item: object) -> Any:
        """For a value that will be hashed or given to a library, which would call its special methods."""
        outer, self._active = self._active, None
        value = self.value_of(item)
        active = cast("type | None", self._active)
        self._active = outer
        if active is not None:
            advice = "It has special methods, so it can be neither a key nor a part of an array or a data frame."
            raise needs_pickle(f"{active.__module__}.{active.__qualname__}", advice)
        return value

    def _pairs(self, pairs: list[Any]) -> list[tuple[object, object]]:
        return [(self._passive_value_of(key), self.value_of(value)) for key, value in pairs]

    def _build(self, item: Any) -> object:
        kind = type(item)
        if kind is _Node:
            return self._build_node(item)
        if kind is FunctionType:  # the class itself is the value
            return self._stand_ins[item]
        if kind is tuple:
            return tuple(map(self.value_of, item))
        if kind is frozenset:
            return frozenset(map(self._passive_value_of, item))
        if kind is slice:
            return slice(*map(self.value_of, (item.start, item.stop, item.step)))
        self._built[id(item)] = item, item, None  # it may contain itself
        if kind in (list, deque, set):
            elements = list(map(self._passive_value_of if kind is set else self.value_of, list(item)))
            item.clear()
            (item.update if kind is set else item.extend)(elements)
        elif kind in (dict, OrderedDict):
            pairs = self._pairs(list(kind.items(item)))
            kind.clear(item)
            for key, value in pairs:
                kind.__setitem__(item, key, value)
        return item

    def _build_node(self, node: _Node) -> object:
        form = libraries.exactly(str, node.form)
        parts: tuple[object, ...] = libraries.exactly(tuple, node.parts)
        self._budget.spend_on((parts, node.attributes))
        if form in _WITH_ZONE:
            return getattr(datetime, form)(*map(self._passive_value_of, parts))
        if form in ("counter", "defaultdict"):
            *settings, pairs = parts
            return _FORMS[form](*settings, self._pairs(libraries.exactly(list, *self._budget.spend_on((pairs,)))))
        if form in _FORMS:
            values = tuple(map(self.value_of if form == "namespace" else self._passive_value_of, parts))
            return _FORMS[form](*self._budget.spend_on(values, form))
        instance = self._classes[form](*self._budget.spend_on(tuple(map(self.value_of, parts))))
        if has_active_methods(type(instance)):
            self._active = type(instance)
        # An enum's members exist already, and belong to their class.
        if node.attributes is not None and form != "enum":
            self._built[id(node)] = node, instance, self._active
            fill(instance, self.value_of(node.attributes))
        return instance
