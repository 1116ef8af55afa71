"""Rebuilds instances of the caller's dataclasses, named tuples, enums and exceptions, and sets attributes.

The job chooses the class and the attributes, so these rules hold:

- Only a class that this process has already imported or sent is used.
- No code of the class runs: no constructor, setter, metaclass or module hook. A class is refused if its code could run
  later on the job's data without the caller asking for that method, as ``__del__`` and ``__getattr__`` do.
- Nothing is set on a class. No attribute hides a method, or has a name that a language or a library gives a meaning.
"""

from __future__ import annotations

import collections
import enum
import importlib
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from types import FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, Final, cast

import cloudpickle

from keyquorum.executor.results.limits import POINTER_BYTES, CopyBudget, exactly, list_of, needs_pickle, one_of
from keyquorum_core.errors import KeyquorumError, RefusedError, printable

POINTER_PROTOCOLS: Final = (
    *("__array_interface__", "__array_struct__"),
    *("__cuda_array_interface__", "__sycl_usm_array_interface__"),
)
"""The attributes from which libraries take the address of an array."""
_HOOKS: Final = frozenset({"__del__", "__call__", "__getattr__", "_as_parameter_", *POINTER_PROTOCOLS})
_RESULT_PACKAGES: Final = frozenset(
    {"numpy.linalg", "scipy.integrate", "scipy.linalg", "scipy.optimize", "scipy.signal", "scipy.stats"}
)
"""Packages whose result classes are imported on demand, because callers often import them only inside the function."""
_PASSIVE_METHODS: Final = frozenset(
    f"__{name}__"
    for name in "init new post_init repr str format getnewargs getstate setstate replace annotate_func".split()  # noqa: SIM905
)
"""The special methods that no container and no library calls on the elements of a value."""
_CLASS_COST: Final = 1 << 18
"""What making a class counts in the budget, in addition to a hundredth of this for each field."""
_MAX_FLAGS: Final = 4096


class AttributeDict(dict[str, Any]):
    """Stands for a result of SciPy on a machine that does not have SciPy."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


class Classes:
    """Reads the instances of one value. ``load`` reads a pickle that may run code, if the caller has allowed that."""

    def __init__(self, budget: CopyBudget, load: Callable[[bytes], Any] | None = None) -> None:
        self._budget = budget
        self._load = load
        self._found: dict[tuple[object, ...], Any] = {}
        self._stand_ins: dict[tuple[object, ...], type] = {}
        self._members: dict[int, tuple[type, dict[str, Any], bool]] = {}
        """By the id of a class: the class, its own and inherited members, and whether it has active methods."""

    def rebuild(self, form: str, *parts: Any) -> object:
        return _FORMS[form](self, *parts)

    def fill(self, instance: object, attributes: object) -> None:
        """Sets the attributes of an instance that the reader has just made."""
        members = self._members_of(type(instance))
        self._budget.spend(16 * POINTER_BYTES * len(exactly(dict, attributes)))
        for name, value in exactly(dict, attributes).items():
            member = members.get(exactly(str, name))
            if self._load is None and _would_change_behaviour(name, member, value):
                raise needs_pickle(f"the attribute {name}", "It hides a method or has a special name, so rename it.")
            if type(member) is MemberDescriptorType:
                member.__set__(instance, value)
            else:
                object.__getattribute__(instance, "__dict__")[name] = value

    def has_active_methods(self, kind: type) -> bool:
        """Whether hashing, comparing or converting an instance could run code that the class's author has written."""
        self._members_of(kind)
        return self._members[id(kind)][2]

    def _namespace(self, attributes: object = None) -> object:
        self.fill(namespace := SimpleNamespace(), {} if attributes is None else attributes)
        return namespace

    def _named_tuple(self, reference: Any, fields: object, items: object) -> object:
        kind, names = self._find(reference), list_of((str,), exactly(tuple, fields))
        if len(names) != len(exactly(tuple, items)):
            raise ValueError("the fields do not fit")
        self._budget.spend(POINTER_BYTES * len(names))
        kind = self._stand_in(reference, names) if kind is None else kind
        if not issubclass(kind, tuple) or self._members_of(kind).get("_fields") != names:
            raise needs_pickle(_name(reference), "Its fields differ from those of your class with this name.")
        return tuple.__new__(self._passive(kind), exactly(tuple, items))

    def _stand_in(self, reference: Any, fields: tuple[str, ...]) -> type:
        """A named tuple for a class that only the job has. Its subclass can take that class's attributes."""
        if (reference, fields) not in self._stand_ins:
            self._budget.spend(_CLASS_COST * (1 + len(fields) / 100))
            name = reference[1].rpartition(".")[2]
            self._stand_ins[reference, fields] = type(name, (collections.namedtuple(name, fields, rename=True),), {})
        return self._stand_ins[reference, fields]

    def _dataclass(self, reference: Any) -> object:
        kind = self._require(reference)
        if "__dataclass_fields__" not in self._members_of(kind):
            raise needs_pickle(_name(reference))
        return object.__new__(self._passive(kind))

    def _scipy_result(self, reference: Any, items: object) -> object:
        kind = self._find(reference)
        if kind is not None and not any(base.__name__ == "OptimizeResult" for base in _bases(kind)):
            self._needs_pickle(_name(reference))
            kind = None
        if not reference[0].startswith("scipy."):
            raise TypeError("this is no result of SciPy")
        self._budget.spend(16 * POINTER_BYTES * len(exactly(dict, items)))
        # Its items are its attributes too.
        if self._load is None and any(_is_special(exactly(str, name)) for name in exactly(dict, items)):
            raise needs_pickle(_name(reference), "One of its keys is a special name, so rename it.")
        result: dict[str, Any] = dict.__new__(AttributeDict if kind is None else kind)
        dict.update(result, exactly(dict, items))
        return result

    def _enum(self, reference: Any, name: object, value: object) -> object:
        kind = self._require(reference)
        if not issubclass(kind, enum.Enum):
            raise needs_pickle(_name(reference))
        if type(name) is str:
            return self._members_of(kind)["_member_map_"][name]
        # A combination of flags has no member. Only the standard library's code may make one.
        is_flag = self._members_of(kind)["_missing_"] is vars(enum.Flag)["_missing_"]
        if self._load is None and not (is_flag and type(value) is int and value.bit_length() <= _MAX_FLAGS):
            raise needs_pickle(_name(reference))
        return vars(enum.Enum)["__new__"](kind, value)

    def _exception(self, references: Any, arguments: object, summary: object) -> BaseException:
        """Uses the first of these classes that this process has. A base class gets the summary as its message."""
        for number, reference in enumerate(exactly(list, references)):
            kind = self._find(reference)
            if kind is None or not issubclass(kind, BaseException):
                continue
            # SystemExit must not end the caller, and a job must not speak in the name of the cluster.
            if self._load is None and (not issubclass(kind, Exception) or issubclass(kind, KeyquorumError)):
                continue
            builtin: Any = next(base for base in _bases(kind) if base.__module__ == "builtins")
            given = exactly(tuple, arguments) if number == 0 else (exactly(str, summary),)
            if issubclass(kind, BaseExceptionGroup):  # its message cannot be changed afterwards
                given = tuple(printable(part) if type(part) is str else part for part in given)
            with suppress(TypeError, ValueError, RefusedError):  # some classes need special arguments
                if issubclass(kind, SyntaxError | BaseExceptionGroup) and given[1:]:
                    one_of((list, tuple), given[1])  # they would iterate over anything
                error: BaseException = builtin.__new__(self._passive(kind), *given)
                builtin.__init__(error, *given)
                return error
        raise needs_pickle(_name(references[0]), "Import its class in your own program, or return its text.")

    def _needs_pickle(self, name: object) -> None:
        if self._load is None:
            raise needs_pickle(exactly(str, name))

    def _passive(self, kind: type) -> Any:
        members = self._members_of(kind)
        is_hooked = type(members["__getattribute__"]) is FunctionType or not members.keys().isdisjoint(_HOOKS)
        if self._load is None and is_hooked:
            raise needs_pickle(f"{kind.__module__}.{kind.__qualname__}")
        return kind

    def _members_of(self, kind: type) -> dict[str, Any]:
        if id(kind) not in self._members:
            members = {name: member for base in reversed(_bases(kind)) for name, member in vars(base).items()}
            self._members[id(kind)] = kind, members, _has_active_methods(kind)
        return self._members[id(kind)][1]

    def _require(self, reference: Any) -> Any:
        if (kind := self._find(reference)) is None:
            advice = "Define or import this class in your own program before you read the result."
            raise needs_pickle(_name(reference), advice)
        return kind

    def _find(self, reference: object) -> Any:
        key = list_of((str, bytes, type(None)), exactly(tuple, reference))
        if key not in self._found:
            self._found[key] = self._look_up(*key)
        return self._found[key]

    def _look_up(self, module: str, qualified_name: str, tracker_id: str | None, pickled: bytes | None) -> Any:
        self._budget.spend(POINTER_BYTES * (len(exactly(str, module)) + len(exactly(str, qualified_name))))
        if pickled is not None:  # the job has defined it, so a class of this name here is another one
            return None if self._load is None else self._load(pickled)
        if (sent := cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id)) is not None:
            return sent
        package = ".".join(module.split(".")[:2])
        if self._load is not None or package in _RESULT_PACKAGES:
            with suppress(ImportError):
                importlib.import_module(package if self._load is None else module)
        found: object = sys.modules.get(module)
        for name in qualified_name.split("."):
            is_scope = issubclass(type(found), ModuleType | type)
            found = inspect.getattr_static(found, name, None) if is_scope else None
        return found if issubclass(type(found), type) else None


_FORMS: Final[dict[str, Callable[..., object]]] = {
    "namespace": Classes._namespace,
    "named tuple": Classes._named_tuple,
    "dataclass": Classes._dataclass,
    "scipy result": Classes._scipy_result,
    "enum": Classes._enum,
    "exception": Classes._exception,
    "needs pickle": Classes._needs_pickle,
    "pickled": lambda classes, mark, value: value if classes._load else classes._needs_pickle("a pickle"),
}


def _is_special(name: str) -> bool:
    """Such as NumPy's ``__array_interface__``, or ``_as_parameter_`` of ctypes. ``repr`` shows a name unquoted."""
    return (len(name) > 2 and name[0] == name[-1] == "_") or not name.isprintable()


def _would_change_behaviour(name: str, member: Any, value: Any) -> bool:
    """``member`` is what the class has under this name."""
    if name == "__notes__":
        return type(value) is not list or any(type(note) is not str for note in value)
    if member is None:
        return _is_special(name)
    if type(member) is MemberDescriptorType and member.__objclass__.__module__ == "builtins":
        # With `name_from`, printing the traceback of an ImportError imports the module that it names.
        return name not in ("name", "path") or type(value) is not str
    is_method = type(member) is not cached_property and inspect.ismethoddescriptor(member)
    return _is_special(name) or is_method or type(member) is FunctionType


def _has_active_methods(kind: type) -> bool:
    own = (vars(base) for base in _bases(kind) if base.__module__ not in ("builtins", "enum"))
    return any(
        name.startswith("__")
        and name not in _PASSIVE_METHODS
        and type(member) is FunctionType
        and member.__code__.co_filename != "<string>"  # dataclasses generate their methods from a string
        for members in own
        for name, member in members.items()
    )


def _bases(kind: type) -> tuple[type, ...]:
    return cast(tuple[type, ...], vars(type)["__mro__"].__get__(kind))


def _name(reference: tuple[str, ...]) -> str:
    return f"{reference[0]}.{reference[1]}"
