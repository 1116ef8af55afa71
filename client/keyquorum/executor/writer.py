"""Writes a call's return value or exception inside a job. keyquorum need not be installed there.

The result is a pickle. If the whole value is data, each part is written as a call of :func:`rebuild`, whose arguments
are data too, so the caller can read it without running code from the job (docs/spec/channel.md, "Values"). Any other
value is pickled as usual, and the caller needs ``allow_pickle`` for it.
"""

from __future__ import annotations

import collections
import contextlib
import copyreg
import dataclasses
import datetime
import decimal
import enum
import fractions
import io
import math
import pathlib
import pickle
import sys
import traceback
import types
import uuid
import weakref
import zoneinfo
from collections.abc import Callable
from typing import Any, NoReturn

import cloudpickle

from .writer_libraries import library_form, library_of

PLAIN_CLASSES = (
    *(complex, range, slice, collections.OrderedDict, collections.deque, decimal.Decimal),
    *(datetime.date, datetime.datetime, datetime.time, datetime.timedelta, datetime.timezone),
)
"""The classes that a data-only pickle may name."""
FACTORIES = {kind.__name__: kind for kind in (list, dict, set, int, float, str, bool)}
"""The ``default_factory`` values with which a ``defaultdict`` is still data."""
SENT_FILES: set[str] = set()
"""The source files of the code that this process has pickled."""

_TRACEBACK_CHARACTERS = 16384
_MAX_PICKLED_ERROR = 1 << 24
SCALARS = (str, int, float, bool, type(None))
_PICKLE_HOOKS = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
_defined_here: weakref.WeakSet[type] = weakref.WeakSet()


def rebuild(form: str, *parts: object) -> NoReturn:
    """Only its name is used. The reader puts its own function in this place."""
    raise TypeError("read this value with keyquorum")


def fill(instance: object, attributes: dict[str, object]) -> NoReturn:
    """Sets the attributes of a rebuilt instance. As with :func:`rebuild`, the reader supplies the function."""
    raise TypeError("read this value with keyquorum")


class CodePickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, value: object) -> Any:
        if type(value) is types.CodeType:  # cloudpickle drops the file's name, which tracebacks need
            SENT_FILES.add(value.co_filename)
            make, arguments = self.dispatch_table[types.CodeType](value)
            is_placeholder = (type(argument) is str and argument == "<dynamic-code>" for argument in arguments)
            pairs = zip(arguments, is_placeholder, strict=True)
            return make, tuple(value.co_filename if is_name else argument for argument, is_name in pairs)
        return super().reducer_override(value)


class _NotDataError(pickle.PicklingError):
    """Its argument names the part of a value that no form describes exactly."""


class _Form:
    def __init__(self, *parts: object) -> None:
        self.parts = parts


class _ObjectPickler(CodePickler):
    """Pickles as usual, except for two kinds of value that would often fail to load.

    The caller need not have a tensor's GPU, and an exception's constructor need not accept its ``args``."""

    def __init__(self, file: Any, buffer_callback: Callable[[Any], bool] | None = None) -> None:
        super().__init__(file, buffer_callback=buffer_callback)
        self._references: dict[type, tuple[object, ...]] = {}

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is _Form:
            return rebuild, value.parts
        if library_of(kind) == "torch" and (form := library_form(value)):
            return _reduced(form, value if form[0] == "tensor" else None)
        if issubclass(kind, BaseException) and _is_plain_exception(kind) and not _pickles_itself(kind):
            return self._exception(value)
        return super().reducer_override(value)

    def _exception(self, error: BaseException) -> Any:
        return _reduced(("exception", [self._reference(type(error))], _arguments_of(error), ""), error)

    def _reference(self, kind: type) -> tuple[object, ...]:
        """Names a class: its module, its qualified name, cloudpickle's id, and its pickle if only this job has it."""
        if kind not in self._references:
            tracker_id = cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS.get(kind)
            if tracker_id is None and not _is_importable(kind):
                _defined_here.add(kind)
            pickled = None
            if kind in _defined_here:
                with contextlib.suppress(Exception):  # its instances can still arrive as a base class
                    CodePickler(file := io.BytesIO()).dump(kind)
                    pickled = file.getvalue()
            self._references[kind] = str(kind.__module__), kind.__qualname__, tracker_id, pickled
        return self._references[kind]


class _DataPickler(_ObjectPickler):
    """Raises :class:`_NotDataError` for a value that is more than data."""

    def __init__(self, file: Any, buffer_callback: Callable[[Any], bool] | None = None) -> None:
        super().__init__(file, buffer_callback)
        self._record_forms: dict[type, str | None] = {}
        self._begun: set[int] = set()

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if value is rebuild or value is fill or (value if kind is type else kind) in PLAIN_CLASSES:
            return NotImplemented
        # The memo has each finished object, so one that comes here again is a part of its own form.
        if id(value) not in self._begun:
            self._begun.add(id(value))
            with contextlib.suppress(Exception):  # a library's version can lack what a form needs
                if reduced := self._reduce(value):
                    return reduced
        raise _NotDataError(f"{kind.__module__}.{kind.__qualname__}")

    def _reduce(self, value: Any) -> Any:
        kind = type(value)
        if kind in copyreg.dispatch_table:
            return None
        if form := library_form(value) or _standard_form(value):
            return _reduced(form, value if form[0] in ("tensor", "namespace") else None)
        if issubclass(kind, enum.Enum):
            name = value.name if value.name in kind.__members__ else None
            return rebuild, ("enum", self._reference(kind), name, value.value if name is None else None)
        if issubclass(kind, BaseException):
            return self._exception(value)
        if kind not in self._record_forms:
            self._record_forms[kind] = _record_form(kind)
        if (name := self._record_forms[kind]) == "named tuple":
            return _reduced((name, self._reference(kind), kind._fields, tuple(tuple.__iter__(value))), value)
        items = [dict(value)] if name == "scipy result" else []
        return name and _reduced((name, self._reference(kind), *items), value)

    def _exception(self, error: BaseException) -> Any:
        return _is_plain_exception(type(error)) and super()._exception(error)


class _RaisedPickler(_DataPickler):
    """A raised exception must arrive, even if the caller lacks its class, or it refers to an open file or a model."""

    def _exception(self, error: BaseException) -> Any:
        classes = [self._reference(kind) for kind in type(error).__mro__ if issubclass(kind, BaseException)]
        arguments = tuple(map(_data_or_text, _arguments_of(error)))
        attributes = {name: _data_or_text(value) for name, value in _attributes(error).items()}
        return rebuild, ("exception", classes, arguments, _summary(error)), attributes, None, None, fill


def write_value(
    value: object, least_buffer: float = math.inf, most_bytes: float = math.inf
) -> tuple[list[memoryview], list[memoryview]]:
    """The pieces of the value's pickle, and its arrays of at least ``least_buffer`` bytes. They share its memory.

    Raises :class:`OverflowError` as soon as it has written more than ``most_bytes``."""
    pieces: list[memoryview] = []
    buffers: list[memoryview] = []

    def write(data: Any) -> None:
        nonlocal most_bytes
        pieces.append(piece := pickle.PickleBuffer(data).raw())
        if (most_bytes := most_bytes - len(piece)) < 0:
            raise OverflowError("the pickle is too large")

    def stays_in_pickle(buffer: pickle.PickleBuffer) -> bool:
        if len(view := buffer.raw()) < least_buffer:
            return True
        buffers.append(view)
        return False

    file = types.SimpleNamespace(write=write)
    try:
        _DataPickler(file, stays_in_pickle).dump(value)
        return pieces, buffers
    except _NotDataError as error:
        marked = _Form("pickled", _Form("needs pickle", str(error)), value)
    pieces.clear()
    buffers.clear()
    _ObjectPickler(file, stays_in_pickle).dump(marked)
    return pieces, buffers


def describe_error(error: BaseException, hint: str = "") -> bytes:
    """Pickles the exception's built-in classes and simple arguments, its traceback, and versions of the exception.

    The caller takes the first version that it can rebuild, and otherwise the classes and arguments."""
    kind = type(error)
    classes = [base.__name__ for base in kind.__mro__ if base.__module__ == "builtins"]
    arguments = _arguments_of(error)
    if kind.__module__ != "builtins" or not all(type(argument) in SCALARS for argument in arguments):
        arguments = (_summary(error),)
    text = "".join(traceback.format_exception(error))[-_TRACEBACK_CHARACTERS:] + hint
    versions = []
    with contextlib.suppress(Exception):
        versions.append(b"".join(write_value(error, most_bytes=_MAX_PICKLED_ERROR)[0]))
    with contextlib.suppress(Exception):
        _RaisedPickler(file := io.BytesIO()).dump(error)
        versions.append(file.getvalue())
    return pickle.dumps((classes, arguments, text, *versions))


def _reduced(form: tuple[object, ...], instance: object) -> tuple[Any, ...]:
    """The form, and the attributes of ``instance`` if there are any."""
    attributes = None if instance is None else _attributes(instance)
    return (rebuild, form, attributes, None, None, fill) if attributes else (rebuild, form)


def _summary(error: BaseException) -> str:
    """Such as ``numpy.linalg.LinAlgError: Singular matrix``."""
    return traceback.format_exception_only(error)[0].strip()


def _arguments_of(error: BaseException) -> tuple[Any, ...]:
    return tuple(OSError.__reduce__(error)[1]) if isinstance(error, OSError) else error.args  # with the files' names


def _is_plain_exception(kind: type) -> bool:
    """Whether its arguments and attributes are its whole state. That of a compiled class is hidden."""
    return any(kind.__new__ is base.__new__ for base in kind.__mro__ if base.__module__ == "builtins")


def _data_or_text(value: object) -> object:
    with contextlib.suppress(Exception):
        _RaisedPickler(types.SimpleNamespace(write=lambda data: None)).dump(value)
        return value
    with contextlib.suppress(Exception):
        return repr(value)[:_TRACEBACK_CHARACTERS]
    return object.__repr__(value)


def _standard_form(value: Any) -> tuple[object, ...] | None:
    kind = type(value)
    if kind is collections.Counter:
        return "counter", list(value.items())
    if kind is collections.defaultdict:
        factory = value.default_factory
        if factory is None or any(factory is known for known in FACTORIES.values()):
            return "defaultdict", factory and factory.__name__, list(value.items())
    if kind is types.ModuleType and value.__name__.endswith("array_api_compat.numpy"):  # a t-test's result has it
        return ("array namespace",)
    if kind is zoneinfo.ZoneInfo and value.__reduce__():  # it raises an error for a zone from a file
        return "zone", value.key
    if kind is types.SimpleNamespace:
        return ("namespace",)
    if kind is fractions.Fraction and type(value.numerator) is type(value.denominator) is int:
        return "fraction", value.numerator, value.denominator
    if kind is uuid.UUID:
        return "uuid", value.bytes, value.is_safe.value
    if kind in (pathlib.PosixPath, pathlib.PurePosixPath):
        return "path", str(value), kind is pathlib.PosixPath
    return None


def _record_form(kind: type) -> str | None:
    """The form of a named tuple, a result of SciPy or a dataclass. None for any other class."""
    is_of_scipy = library_of(kind) == "scipy"
    if any("__call__" in vars(base) for base in kind.__mro__) or (_pickles_itself(kind) and not is_of_scipy):
        return None
    if issubclass(kind, tuple) and type(getattr(kind, "_fields", None)) is tuple:
        return "named tuple"
    if is_of_scipy and any(base.__name__ == "OptimizeResult" for base in kind.__mro__):
        return "scipy result"
    return "dataclass" if dataclasses.is_dataclass(kind) and kind.__new__ is object.__new__ else None


def _pickles_itself(kind: type) -> bool:
    """Whether only the class's own code knows how to restore an instance."""
    hooks = (vars(base).get(name) for base in kind.__mro__ for name in _PICKLE_HOOKS)
    return any(isinstance(hook, types.FunctionType) and hook.__module__ != "dataclasses" for hook in hooks)


def _attributes(instance: object) -> dict[str, object]:
    """The instance's dictionary and its slots."""
    slots = (name for base in type(instance).__mro__ for name in _slots_of(base))
    slotted = {name: getattr(instance, name) for name in slots if hasattr(instance, name)}
    if isinstance(instance, ImportError | AttributeError):
        slotted |= {name: text for name in ("name", "path") if type(text := getattr(instance, name, None)) is str}
    attributes = {**getattr(instance, "__dict__", {}), **slotted}
    return {name: value for name, value in attributes.items() if name != "__orig_class__"}  # typing adds it


def _slots_of(kind: type) -> list[str]:
    members = vars(kind) if "__slots__" in vars(kind) else {}
    return [name for name, member in members.items() if isinstance(member, types.MemberDescriptorType)]


def _is_importable(kind: type) -> bool:
    found: object = sys.modules.get(kind.__module__) if kind.__module__ != "__main__" else None
    for name in kind.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is kind
