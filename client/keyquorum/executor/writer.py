"""Writes a call's return value or exception inside a job. keyquorum need not be installed there.

The result is a pickle. A value that is only data is written as a call of :func:`rebuild`, whose arguments are data too,
so the caller can read it without running code from the job (docs/spec/channel.md, "Values"). Any other object is
pickled as usual, and the caller needs ``allow_pickle`` for it.
"""

from __future__ import annotations

import collections
import contextlib
import copyreg
import dataclasses
import enum
import fractions
import io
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

from .writer_libraries import library_form

PLAIN_CLASSES = {
    "builtins": ("complex", "range", "slice"),
    "collections": ("OrderedDict", "deque"),
    "datetime": ("date", "datetime", "time", "timedelta", "timezone"),
    "decimal": ("Decimal",),
}
"""The classes that a data-only pickle may name. All are written in C, so a pickle cannot change their attributes."""
FACTORIES = {kind.__name__: kind for kind in (list, dict, set, int, float, str, bool)}
"""The ``default_factory`` values with which a ``defaultdict`` is still data."""
SENT_FILES: set[str] = set()
"""The source files of the code that this process has pickled."""

_TRACEBACK_CHARACTERS = 16384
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


class ValuePickler(CodePickler):
    def __init__(self, file: Any, buffer_callback: Callable[[Any], bool] | None = None) -> None:
        super().__init__(file, buffer_callback=buffer_callback)
        self._references: dict[type, tuple[object, ...]] = {}

    def reducer_override(self, value: Any) -> Any:
        if form := library_form(value) or _standard_form(value):
            return rebuild, form
        kind = type(value)
        if isinstance(value, enum.Enum):
            name = value.name if value.name in kind.__members__ else None
            return rebuild, ("enum", self._reference(kind), name, value.value if name is None else None)
        if isinstance(value, BaseException):
            return self._exception(value)
        if (parts := _record_parts(value)) is not None:
            return rebuild, (parts[0], self._reference(kind), *parts[1:]), _attributes(value), None, None, fill
        return self.reduce_object(value)

    def reduce_object(self, value: object) -> Any:
        """Pickles a value that is more than data."""
        return super().reducer_override(value)

    def _exception(self, error: BaseException) -> Any:
        classes = [self._reference(kind) for kind in type(error).__mro__ if issubclass(kind, BaseException)]
        arguments = tuple(map(_data_or_text, _arguments_of(error)))
        attributes = {name: _data_or_text(value) for name, value in _attributes(error).items()}
        return rebuild, ("exception", classes, arguments, _summary(error)), attributes, None, None, fill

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
            self._references[kind] = kind.__module__, kind.__qualname__, tracker_id, pickled
        return self._references[kind]


class _DataPickler(ValuePickler):
    """Raises :class:`pickle.PicklingError` for a value that is more than data."""

    def reduce_object(self, value: object) -> Any:
        kind = value if isinstance(value, type) else type(value)
        if value is rebuild or value is fill or kind.__name__ in PLAIN_CLASSES.get(kind.__module__, ()):
            return NotImplemented
        raise pickle.PicklingError


def describe_error(error: BaseException, hint: str = "") -> bytes:
    """Pickles the exception's built-in classes and simple arguments, its traceback, and the whole exception.

    The caller falls back on the first two if it cannot rebuild the whole exception."""
    kind = type(error)
    classes = [base.__name__ for base in kind.__mro__ if base.__module__ == "builtins"]
    arguments = _arguments_of(error)
    if kind.__module__ != "builtins" or not all(type(argument) in SCALARS for argument in arguments):
        arguments = (_summary(error),)
    text = "".join(traceback.format_exception(error))[-_TRACEBACK_CHARACTERS:] + hint
    whole = b""
    with contextlib.suppress(Exception):
        ValuePickler(file := io.BytesIO()).dump(error)
        whole = file.getvalue()
    return pickle.dumps((classes, arguments, text, whole))


def _summary(error: BaseException) -> str:
    """Such as ``numpy.linalg.LinAlgError: Singular matrix``."""
    return traceback.format_exception_only(error)[0].strip()


def _arguments_of(error: BaseException) -> tuple[Any, ...]:
    if isinstance(error, OSError) and error.filename is not None:
        return (*error.args, str(error.filename))
    return error.args


def _data_or_text(value: object) -> object:
    """An exception must arrive even if it refers to an open file or a model."""
    with contextlib.suppress(Exception):
        _DataPickler(types.SimpleNamespace(write=lambda data: None)).dump(value)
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
    if kind is zoneinfo.ZoneInfo and value.key:
        return "zone", value.key
    if kind is types.SimpleNamespace:
        return "namespace", vars(value)
    if kind is fractions.Fraction:
        return "fraction", value.numerator, value.denominator
    if kind is uuid.UUID:
        return "uuid", value.bytes
    if kind in (pathlib.PosixPath, pathlib.PurePosixPath):
        return "path", str(value), kind is pathlib.PosixPath
    return None


def _record_parts(value: Any) -> tuple[Any, ...] | None:
    """The form and the content of a named tuple, a result of SciPy or a dataclass. None for anything else."""
    kind = type(value)
    is_of_scipy = kind.__module__.startswith("scipy.")
    if kind in copyreg.dispatch_table or callable(value) or (_pickles_itself(kind) and not is_of_scipy):
        return None
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return "named tuple", tuple(kind._fields), tuple(tuple.__iter__(value))
    if isinstance(value, dict):
        return ("scipy result", dict(value)) if is_of_scipy else None
    return ("dataclass",) if dataclasses.is_dataclass(kind) and not isinstance(value, list | set | tuple) else None


def _pickles_itself(kind: type) -> bool:
    """Whether only the class's own code knows how to restore an instance."""
    hooks = (vars(base).get(name) for base in kind.__mro__ for name in _PICKLE_HOOKS)
    return any(isinstance(hook, types.FunctionType) and hook.__module__ != "dataclasses" for hook in hooks)


def _attributes(instance: object) -> dict[str, object]:
    """The instance's dictionary and its slots."""
    slots = (name for base in type(instance).__mro__ for name in _slots_of(base))
    slotted = {name: getattr(instance, name) for name in slots if hasattr(instance, name)}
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
