"""Reads a pickle that may contain only data.

Python's unpickler calls any object on its stack, and sets any attribute. This one calls only the functions of forms,
and changes only containers and instances that it has made itself.
"""

from __future__ import annotations

import enum
import pickle
import struct
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Sequence
from itertools import chain, repeat
from typing import Any, Final

from keyquorum.executor.results import arrays, standard, tables
from keyquorum.executor.results.classes import Classes
from keyquorum.executor.results.limits import POINTER_BYTES, CopyBudget, exactly, list_of, needs_pickle, one_of
from keyquorum.executor.results.plain import read_literals, read_plain
from keyquorum.executor.writer import PLAIN_CLASSES, fill, rebuild

WRITERS: Final = ("keyquorum_calls.writer", "keyquorum.executor.writer")
"""The writer's module in a job, and where keyquorum is installed."""
LIBRARY_FORMS: Final = standard.FORMS | arrays.FORMS | tables.FORMS
_COSTS: Final = standard.COSTS | arrays.COSTS | tables.COSTS
_NAMES: Final[dict[tuple[str, str], object]] = {
    **{(kind.__module__, kind.__name__): kind for kind in PLAIN_CLASSES},
    **{(module, function.__name__): function for module in WRITERS for function in (rebuild, fill)},
}
_CLASS_FORMS: Final[dict[type, str]] = {kind: f"{kind.__module__}.{kind.__name__}" for kind in PLAIN_CLASSES}
_RANGE: Final = _CLASS_FORMS[range]
_LARGE_PICKLE: Final = 1 << 10
"""Below this size, the fast paths would not repay the time to compile their patterns."""
_PRINTED_BYTES: Final = 8192
"""What an array weighs at most, because ``repr`` shows only its ends."""
_NESTING: Final = 1.01
"""Each level multiplies a value's weight by this, so the budget also limits its depth to about 2,000."""
_POINTERS: Final = repeat(POINTER_BYTES)
_ZEROS: Final = repeat(0)
_STRING: Final = frozenset({str})
_MAPPINGS: Final = (dict, OrderedDict, Counter, defaultdict)

_CONSTANTS: Final = {pickle.NONE[0]: None, pickle.NEWTRUE[0]: True, pickle.NEWFALSE[0]: False, ord(")"): ()}
_EMPTY: Final = {pickle.EMPTY_LIST[0]: list, pickle.EMPTY_DICT[0]: dict, pickle.EMPTY_SET[0]: set}
_NUMBERS: Final = {
    code[0]: struct.Struct(layout)
    for code, layout in {pickle.BINFLOAT: ">d", pickle.BININT1: "B", pickle.BININT2: "<H", pickle.BININT: "<i"}.items()
}
_GETS: Final = {pickle.BINGET[0]: 1, pickle.LONG_BINGET[0]: 4}
_INDEX: Final = struct.Struct("<I")
_LENGTH_BYTES: Final = {
    code[0]: size
    for codes in (
        (pickle.SHORT_BINUNICODE, pickle.BINUNICODE, pickle.BINUNICODE8),
        (pickle.SHORT_BINBYTES, pickle.BINBYTES, pickle.BINBYTES8),
        (pickle.LONG1, pickle.LONG4, pickle.BYTEARRAY8),
    )
    for code, size in zip(codes, (1, 4, 8), strict=True)
}
_TEXTS: Final = pickle.SHORT_BINUNICODE + pickle.BINUNICODE + pickle.BINUNICODE8
_INTEGERS: Final = pickle.LONG1 + pickle.LONG4
_SKIPPED: Final = {pickle.PROTO[0]: 1, pickle.FRAME[0]: 8, pickle.READONLY_BUFFER[0]: 0}
_ITEM_COUNTS: Final = {
    **{code[0]: 1 for code in (pickle.TUPLE1, pickle.APPEND, pickle.BUILD, pickle.BINPERSID, pickle.POP)},
    **{code[0]: 2 for code in (pickle.TUPLE2, pickle.SETITEM, pickle.REDUCE, pickle.STACK_GLOBAL)},
    pickle.TUPLE3[0]: 3,
}
"""How many items an opcode takes from the stack. The others take all since the last mark."""
_TUPLES: Final = pickle.TUPLE1 + pickle.TUPLE2 + pickle.TUPLE3 + pickle.TUPLE
_MEMOIZE, _GET, _MARK, _SET_ITEMS, _STOP, _BUFFER = b"\x94h(u.\x97"


def read_data(data: bytes | memoryview, buffers: Iterable[memoryview] = ()) -> Any:
    """Raises :class:`RefusedError` for a value that is more than data, and any other error for a damaged one."""
    if len(data) >= _LARGE_PICKLE and (plain := read_plain(data)):
        return plain[0]
    return _Reader(data, list(buffers)).read()


class _Reader:
    """The dictionaries and sets below identify objects by their ``id``."""

    def __init__(self, data: bytes | memoryview, buffers: list[memoryview]) -> None:
        self._data = memoryview(data)
        self._buffers = iter(buffers)
        self._budget = CopyBudget(len(data) + sum(map(len, buffers)))
        self._classes = Classes(self._budget)
        self._weights: dict[int, float] = {}
        """The bytes that hashing or printing an object visits. A shared part counts each time."""
        self._sizes: dict[int, float] = {}
        """The bytes that a library needs to copy an array, a table or a range."""
        self._active: dict[int, str] = {}
        """Objects that must not be hashed or given to a library, with the name of the part that is the cause."""
        self._changeable: set[int] = set()
        """Containers and instances, and all that hold one."""
        self._shared: set[int] = set()
        self._instances: dict[int, object] = {}
        """The objects that may get attributes."""

    def read(self) -> Any:
        data, weights, position = self._data, self._weights, 0
        stack: list[Any] = []
        marked: list[list[Any]] = []
        memo: list[Any] = []
        while True:
            code = data[position]
            position += 1
            if code == _MEMOIZE:
                memo.append(stack[-1])
            elif code in _GETS:
                value = memo[data[position] if code == _GET else _INDEX.unpack_from(data, position)[0]]
                position += _GETS[code]
                if stack and stack[-1] is fill:  # its instance is also the next item of the stack
                    value = None
                elif type(value) is str:
                    weights[id(value)] = POINTER_BYTES + len(value)
                else:
                    self._shared.add(id(value))
                stack.append(value)
            elif code in _NUMBERS:
                layout = _NUMBERS[code]
                stack += layout.unpack_from(data, position)
                position += layout.size
            elif code in _LENGTH_BYTES:
                start = position + _LENGTH_BYTES[code]
                position = start + int.from_bytes(data[position:start], "little")
                stack.append(value := _literal(code, data[start:position]))
                weights[id(value)] = POINTER_BYTES + position - start
            elif code == _SET_ITEMS:
                items, stack = stack, marked.pop()
                self._set_items(stack[-1], items)
            elif code in _CONSTANTS:
                stack.append(_CONSTANTS[code])
            elif code == _MARK:
                if stack and type(stack[-1]) is list and (end := self._append_literals(stack[-1], position, memo)):
                    position = end
                else:
                    marked.append(stack)
                    stack = []
            elif code in _EMPTY:
                stack.append(self._new_container(_EMPTY[code]()))
            elif code in _SKIPPED:
                position += _SKIPPED[code]
            elif code == _BUFFER:
                stack.append(value := next(self._buffers))
                weights[id(value)] = len(value)
            elif code == _STOP:
                (value,) = stack
                return value
            elif count := _ITEM_COUNTS.get(code):
                items = stack[-count:]
                del stack[-count:]
                self._apply(code, items, stack)
            else:
                items, stack = stack, marked.pop()
                self._apply(code, items, stack)

    def _append_literals(self, target: list[Any], position: int, memo: list[Any]) -> int:
        """The fast path for a column of numbers or strings. Returns the position after them, or 0."""
        if len(self._data) < _LARGE_PICKLE or not (run := read_literals(self._data, position)):
            return 0
        items, end = run
        memo += [item for item in items if type(item) is str]
        self._weights[id(target)] += POINTER_BYTES * len(items) + end - position
        self._change(target, ()).extend(items)
        return end

    def _apply(self, code: int, items: list[Any], stack: list[Any]) -> None:
        if code in _TUPLES:
            stack.append(self._made_of(tuple(items), items))
        elif code in pickle.REDUCE:
            function, arguments = items
            stack.append(self._call(function, exactly(tuple, arguments), stack))
        elif code in pickle.SETITEM:
            self._set_items(stack[-1], items)
        elif code in b"ae":  # APPEND and APPENDS
            self._change(one_of((list, deque), stack[-1]), items).extend(items)
        elif code in pickle.ADDITEMS:
            self._change(exactly(set, stack[-1]), items).update(self._passive(items))
        elif code in pickle.FROZENSET:
            stack.append(self._made_of(frozenset(self._passive(items)), items))
        elif code in pickle.BUILD:
            self._fill(exactly(OrderedDict, stack[-1]), *items)
        elif code in pickle.BINPERSID:
            stack.append(self._of_library("array file", exactly(tuple, *items)))
        elif code in pickle.STACK_GLOBAL:
            module, name = list_of((str,), items)
            if (module, name) not in _NAMES:
                raise needs_pickle(f"{module}.{name}")
            stack.append(_NAMES[module, name])
        elif code not in b"01":  # POP and POP_MARK
            raise ValueError("no writer uses this opcode")

    def _call(self, function: object, arguments: tuple[Any, ...], stack: list[Any]) -> object:
        if function is fill:
            # An enum's members exist already, and belong to their class.
            if not issubclass(type(stack[-1]), enum.Enum):
                self._fill(self._instances[id(stack[-1])], arguments[1])
            return None
        if function is slice:
            return self._made_of(slice(*arguments), arguments)
        if function is not rebuild:
            return self._of_library(_CLASS_FORMS[exactly(type, function)], arguments)
        form, parts = exactly(str, arguments[0]), arguments[1:]
        if form in ("counter", "defaultdict"):
            mapping = self._of_library(form, (*parts[:-1], ()))
            self._budget.spend(self._weight(parts))
            self._set_items(mapping, list(chain.from_iterable(list_of((tuple,), parts[-1]))))
            return mapping
        return self._of_library(form, parts) if form in LIBRARY_FORMS else self._of_class(form, parts)

    def _of_library(self, form: str, parts: tuple[Any, ...]) -> object:
        size = self._weight(self._passive(parts)) + (0 if form == "strings" else self._size(parts))
        if form in _COSTS:
            size += _COSTS[form](*parts)
        # A range costs nothing until something copies it.
        self._budget.spend(0 if form == _RANGE else size)
        value = LIBRARY_FORMS[form](*parts)
        if form in standard.CONTAINERS:
            return self._new_container(value)
        if form in ("series", "data frame"):
            tables.refuse_special_labels(value)
        elif form == "tensor":
            self._instances[id(value)] = value
            self._changeable.add(id(value))
        if form not in standard.FORMS or form == _RANGE:
            self._sizes[id(value)] = size
        if form in ("array", "array file", "tensor", "arrow table", "arrow batch", "polars frame"):
            self._weights[id(value)] = min(size, _PRINTED_BYTES)
            return value
        return self._made_of(value, parts)

    def _of_class(self, form: str, parts: tuple[Any, ...]) -> object:
        if form == "exception":  # some built-in ones copy a sequence among their arguments
            self._budget.spend(self._size(parts) + self._weight(parts[1:]))
        instance = self._classes.rebuild(form, *parts)
        if form != "enum":
            self._instances[id(instance)] = instance
            self._changeable.add(id(instance))
        if self._classes.has_active_methods(kind := type(instance)):
            self._active[id(instance)] = f"{kind.__module__}.{kind.__qualname__}"
        return self._made_of(instance, parts if form == "namespace" else parts[1:])

    def _set_items(self, mapping: Any, items: list[Any]) -> None:
        keys = items[::2]
        if self._active or not _STRING.issuperset(map(type, keys)):
            self._passive(keys)
        self._change(one_of(_MAPPINGS, mapping), items)
        for key, value in zip(keys, items[1::2]):  # noqa: B905 - `strict` would double the time for a small dictionary
            mapping[key] = value

    def _fill(self, instance: object, attributes: object) -> None:
        self._classes.fill(self._change(instance, [attributes]), attributes)

    def _passive[T: Sequence[Any]](self, values: T) -> T:
        """For values that will be hashed or given to a library, which would call their special methods."""
        if self._active and (cause := self._cause_in(values)):
            raise needs_pickle(cause, "It can be neither a key nor a part of an array or a data frame.")
        if type(values) is list:
            self._budget.spend(self._weight(values))
        return values

    def _new_container[T](self, container: T) -> T:
        self._weights[id(container)] = POINTER_BYTES
        self._changeable.add(id(container))
        return container

    def _made_of[T](self, value: T, parts: Sequence[Any]) -> T:
        if not self._changeable.isdisjoint(map(id, parts)):
            self._changeable.add(id(value))
        self._add_parts(id(value), parts, POINTER_BYTES)
        return value

    def _change[T](self, container: T, parts: Sequence[Any]) -> T:
        if id(container) in self._shared:
            # This closes a cycle. What the reader knows about the container's holders is no longer true.
            self._active.update(dict.fromkeys(self._changeable, "a value that contains itself"))
            self._changeable.clear()
        self._add_parts(id(container), parts, self._weights[id(container)])
        return container

    def _add_parts(self, identity: int, parts: Sequence[Any], weight: float) -> None:
        self._weights[identity] = weight = weight + _NESTING * sum(map(self._weights.get, map(id, parts), _POINTERS))
        if weight > self._budget.limit:
            raise self._budget.exceeded()
        if self._active and (cause := self._cause_in(parts)):
            self._active[identity] = cause

    def _cause_in(self, values: Sequence[Any]) -> str | None:
        return next(filter(None, map(self._active.get, map(id, values))), None)

    def _weight(self, values: Sequence[Any]) -> float:
        return sum(map(self._weights.get, map(id, values), _POINTERS))

    def _size(self, parts: tuple[Any, ...]) -> float:
        """Counts the elements of a part too, such as the columns of a data frame."""
        if not self._sizes:
            return 0
        values = chain(parts, *[part for part in parts if type(part) in (list, tuple)])
        return sum(map(self._sizes.get, map(id, values), _ZEROS))


def _literal(code: int, content: memoryview) -> object:
    """A length beyond the pickle's end fails at the next opcode."""
    if code in _TEXTS:
        return str(content, "utf-8", "surrogatepass")
    if code in _INTEGERS:
        return int.from_bytes(content, "little", signed=True)
    return bytearray(content) if code in pickle.BYTEARRAY8 else bytes(content)
