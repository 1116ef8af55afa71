"""Rebuilds instances of the caller's dataclasses, named tuples, enums and exceptions.

The job chooses the class and the attributes, so these rules hold:

- Only a class that this process has already imported or sent is used.
- No code of the class runs: no constructor, setter, metaclass or module hook. A class with ``__del__`` or ``__call__``
  is refused, because its code could run later on the job's data without the caller asking for that method.
- Nothing is set on a class, and no attribute hides a method.
"""

from __future__ import annotations

import collections
import enum
import importlib
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, cast

import cloudpickle

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, printable

_RESULT_PACKAGES: Final = frozenset(
    {"numpy.linalg", "scipy.integrate", "scipy.linalg", "scipy.optimize", "scipy.signal", "scipy.stats"}
)
"""Packages whose result classes are imported on demand, because callers often import them only inside the function."""
_PASSIVE_METHODS: Final = frozenset(
    f"__{name}__"
    for name in "init new post_init repr str format getnewargs getstate setstate replace annotate_func".split()  # noqa: SIM905
)
"""The special methods that no container and no library calls on the elements of a value."""


class AttributeDict(dict[str, Any]):
    """Stands for a result of SciPy on a machine that does not have SciPy."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


def needs_pickle(what: str, advice: str = "") -> RefusedError:
    return RefusedError(
        Reason.UNSUPPORTED,
        "the function returned an object that can run code when it is read",
        expected="data: numbers, strings, dates, arrays, tensors, data frames, dataclasses, named tuples and enums",
        actual=ascii(what)[:120],
        next_step=f"{advice or 'Return its data instead.'} If you trust the job and its packages, set"
        " allow_pickle=True. A decorated function can then read this value with FUNCTION.result(JOB).",
    )


@dataclass(frozen=True, slots=True)
class Classes:
    """``load`` reads a pickle that may run code. It is given only if the caller has allowed that."""

    load: Callable[[bytes], Any] | None = None

    def named_tuple(self, reference: Any, fields: Any, items: Any) -> tuple[Any, ...]:
        kind = self._find(reference)
        if type(fields) is not tuple or type(items) is not tuple or len(fields) != len(items):
            raise ValueError("the fields do not fit")
        if not all(type(name) is str for name in fields):
            raise TypeError("a field has no name")
        if kind is None:
            name = reference[1].rpartition(".")[2]
            return collections.namedtuple(name, fields, rename=True)(*items)
        if not issubclass(kind, tuple) or inspect.getattr_static(kind, "_fields", None) != fields:
            raise needs_pickle(_name(reference), "Its fields differ from those of your class with this name.")
        return cast(tuple[Any, ...], tuple.__new__(self._passive(kind), items))

    def dataclass(self, reference: Any) -> object:
        kind = self._require(reference)
        if inspect.getattr_static(kind, "__dataclass_fields__", None) is None:
            raise needs_pickle(_name(reference))
        return object.__new__(self._passive(kind))

    def scipy_result(self, reference: Any, items: Any) -> dict[str, Any]:
        kind = self._find(reference) if reference[0].startswith("scipy.") else None
        is_result = kind is not None and any(base.__name__ == "OptimizeResult" for base in _bases(kind))
        result: dict[str, Any] = dict.__new__(kind if kind is not None and is_result else AttributeDict)
        dict.update(result, dict.items(items))
        return result

    def enum(self, reference: Any, name: Any, value: Any) -> object:
        kind = self._require(reference)
        if not issubclass(kind, enum.Enum):
            raise needs_pickle(_name(reference))
        if type(name) is str:
            return inspect.getattr_static(kind, "_member_map_")[name]
        # A combination of flags has no member. Only the standard library's code may make one.
        if type(value) is not int or inspect.getattr_static(kind, "_missing_") is not vars(enum.Flag)["_missing_"]:
            raise needs_pickle(_name(reference))
        return vars(enum.Enum)["__new__"](kind, value)

    def exception(self, references: Any, arguments: Any, summary: Any) -> BaseException:
        """Uses the first of these classes that this process has. A base class gets the summary as its message."""
        if type(arguments) is not tuple or type(summary) is not str or type(references) is not list:
            raise TypeError("this is no exception")
        for number, reference in enumerate(references):
            kind = self._find(reference)
            # SystemExit must not end the caller, and a job must not speak in the name of the cluster.
            if kind is None or not issubclass(kind, Exception) or issubclass(kind, KeyquorumError):
                continue
            builtin: Any = next(base for base in _bases(kind) if base.__module__ == "builtins")
            given = arguments if number == 0 else (summary,)
            if issubclass(kind, BaseExceptionGroup):  # its message cannot be changed afterwards
                given = tuple(printable(part) if type(part) is str else part for part in given)
            with suppress(TypeError, ValueError, RefusedError):  # some classes need special arguments
                error: BaseException = builtin.__new__(self._passive(kind), *given)
                builtin.__init__(error, *given)
                return error
        return RuntimeError(f"the function was ended by {summary}")

    def _passive(self, kind: Any) -> Any:
        if self.load is None and any(name in vars(base) for base in _bases(kind) for name in ("__del__", "__call__")):
            raise needs_pickle(f"{kind.__module__}.{kind.__qualname__}")
        return kind

    def _require(self, reference: Any) -> Any:
        kind = self._find(reference)
        if kind is None:
            advice = "Define or import this class in your own program before you read the result."
            raise needs_pickle(_name(reference), advice)
        return kind

    def _find(self, reference: Any) -> Any:
        if type(reference) is not tuple:
            raise TypeError("this names no class")
        module, qualified_name, tracker_id, pickled = reference
        if not all(type(part) is str for part in (module, qualified_name, tracker_id or "")):
            raise TypeError("this names no class")
        if pickled is not None:  # the job has defined it, so a class of this name here is another one
            return None if self.load is None else self.load(pickled)
        if (sent := cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id)) is not None:
            return sent
        package = ".".join(module.split(".")[:2])
        if self.load is not None or package in _RESULT_PACKAGES:
            with suppress(ImportError):
                importlib.import_module(package if self.load is None else module)
        found: object = sys.modules.get(module)
        for name in qualified_name.split("."):
            is_scope = issubclass(type(found), ModuleType | type)
            found = inspect.getattr_static(found, name, None) if is_scope else None
        return found if issubclass(type(found), type) else None


def fill(instance: object, attributes: Any, *, is_trusted: bool = False) -> None:
    """Sets the attributes of an instance that :class:`Classes` has just made."""
    kind = type(instance)
    for name, value in dict.items(attributes):
        if type(name) is not str:
            raise TypeError("an attribute has no name")
        member = next((vars(base)[name] for base in _bases(kind) if name in vars(base)), None)
        if not is_trusted and _would_change_behaviour(name, member, value):
            raise needs_pickle(f"{kind.__module__}.{kind.__qualname__}", "One of its attributes would hide a method.")
        if type(member) is MemberDescriptorType:
            member.__set__(instance, value)
        else:
            with suppress(AttributeError):  # the base class that stands in for the job's class has no dictionary
                object.__getattribute__(instance, "__dict__")[name] = value


def _would_change_behaviour(name: str, member: object, value: Any) -> bool:
    """``member`` is what the class has under this name."""
    if name == "__notes__":
        return type(value) is not list or any(type(note) is not str for note in value)
    is_method = type(member) is not cached_property and inspect.ismethoddescriptor(member)
    return (name.startswith("__") and name.endswith("__")) or is_method or type(member) is FunctionType


def has_active_methods(kind: type) -> bool:
    """Whether hashing, comparing or converting an instance could run code that the class's author has written."""
    own = (vars(base) for base in _bases(kind) if base.__module__ not in ("builtins", "enum"))
    return any(
        name.startswith("__")
        and name not in _PASSIVE_METHODS
        and type(member) is FunctionType
        and member.__code__.co_filename != "<string>"  # dataclasses generate their methods from a string
        for members in own
        for name, member in members.items()
    )


def _bases(kind: type) -> Iterator[type]:
    return iter(cast(tuple[type, ...], vars(type)["__mro__"].__get__(kind)))


def _name(reference: tuple[str, ...]) -> str:
    return f"{reference[0]}.{reference[1]}"
