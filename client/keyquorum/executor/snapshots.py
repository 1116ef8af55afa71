"""Pickles calls so that shared objects stay shared, and an unchanged value travels once.

Each global or class variable that a call names is pickled apart from the call, as a *snapshot*. A job gets a snapshot
once. A new snapshot refers to the objects that it shares with the snapshots of other variables.

Invariant: a snapshot refers to an object only if a variable that contains this object is unchanged at home.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import itertools
import os
import pickle
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from keyquorum.executor import variables
from keyquorum.executor.inherited import generators
from keyquorum.executor.inherited.library_settings import Settings, changed_settings
from keyquorum.executor.inherited.module_variables import CACHED, Address, top_level
from keyquorum.executor.module_values import ModuleNamespace, ModuleValues, cannot_travel
from keyquorum.executor.offers import OfferedSnapshot, offers_of
from keyquorum.executor.pickling import CallPickler, RunsAsJob, global_names, is_sent_by_value, pickling
from keyquorum.executor.project import Project
from keyquorum.executor.samples import token_of
from keyquorum.executor.variables import Place
from keyquorum_core.errors import MalformedError
from keyquorum_core.job.file_hash import FileHash

_LARGE: Final = 32 << 10
"""A piece of this size in the pickle of a call's arguments becomes a part."""
_NEVER_SHARED: Final = (str, bytes, tuple, frozenset, type, ModuleType, CodeType, BuiltinFunctionType, Enum)


@dataclass(eq=False)
class SentValue:
    """A snapshot or a large buffer. A job keeps it for as long as this object exists."""

    number: int
    pieces: Sequence[bytes | memoryview] = field(repr=False)
    needs: tuple[SentValue, ...] = ()
    """The snapshots that this one refers to."""

    @property
    def size(self) -> int:
        return sum(map(len, self.pieces))


class PickledCall(NamedTuple):
    content: bytes
    parts: list[SentValue]
    """All that a job needs to load the call."""
    size: int
    """The bytes that this call has added to the caller's memory."""
    offered: Sequence[SentValue] = ()
    """The values in ``modules``, which a job can ask for."""


class _Reference(NamedTuple):
    """Where a job finds its copy of ``original``."""

    original: Any
    part: SentValue
    position: int


@dataclass(slots=True)
class _Uses:
    """What the code in a pickle needs besides that pickle."""

    places: dict[tuple[object, str], tuple[Any, Any]] = field(default_factory=dict)
    """For each variable: its holder as a job knows it, and the holder's variables at home."""
    classes: dict[type, None] = field(default_factory=dict)
    modules: dict[ModuleType, None] = field(default_factory=dict)
    """The modules that travel as objects, with all their variables."""
    imported: set[str] = field(default_factory=set)
    """The modules that the job has to import."""
    has_generator: bool = False

    def add(self, other: _Uses) -> None:
        self.places |= other.places
        self.classes |= other.classes
        self.modules |= other.modules


@dataclass(slots=True)
class _Variable:
    value: Any
    identity: int
    holder: object
    """Its module or class, as a job knows it."""
    namespace: Any
    digest: str = ""
    part: SentValue | None = None
    """None after a change at home."""
    objects: dict[int, _Reference] = field(default_factory=dict)
    """The objects in the value, by their ids."""
    shared_owners: dict[int, Any] = field(default_factory=dict)
    """By their ids, the NumPy arrays of other variables into which this one has views."""
    missing_owners: dict[int, Any] = field(default_factory=dict)
    """Those that no job has, so that the views were copied."""
    uses: _Uses = field(default_factory=_Uses)


class _Reduced:
    """Unpickling this calls a function."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._reduced = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


class _Pickler(CallPickler):
    """Leaves out global and class variables, and notes them in ``uses``."""

    def __init__(self, file: Any, project: Project, buffer_callback: Callable[[Any], bool] | None = None) -> None:
        super().__init__(file, buffer_callback=buffer_callback)
        self.uses = _Uses()
        self.generator_types = generators.generator_types()
        self._project = project

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, self.generator_types) and len(reduced := value.__reduce__()) == 3:
            self.uses.has_generator = True
            sent = reduced[2], token_of(value), isinstance(self, _SnapshotPickler)
            return *reduced[:2], sent, None, None, generators.restore
        if isinstance(value, CACHED) and is_sent_by_value(value.__module__):
            return variables.cached, (value.__wrapped__, value.cache_parameters())
        if type(value) is object:
            return variables.sentinel, (id(value),)
        if (reduced := variables.reduce_memory(value)) is not NotImplemented:
            return reduced
        if isinstance(value, CellType):
            return _reduce_cell(value)
        if isinstance(value, ModuleType) and value.__name__ != "__main__" and is_sent_by_value(value.__name__):
            self.uses.modules[value] = None
            return _module_of(vars(value)).__reduce__()
        reduced = super().reducer_override(value)
        if reduced is NotImplemented:
            if isinstance(value, FunctionType | type | ModuleType):
                self.uses.imported.add(value.__name__ if isinstance(value, ModuleType) else value.__module__)
        elif isinstance(value, FunctionType) and _has_module_globals(value):
            return self._without_globals(value, *reduced)
        elif isinstance(value, type) and len(reduced) > 2:  # a built-in class has no state
            return self._without_class_variables(value, *reduced)
        return reduced

    def note(self, namespace: dict[str, Any], names: Any) -> _Reduced:
        """Note global variables, and return their module as a job knows it."""
        module = _module_of(namespace)
        self.uses.places |= {(id(namespace), name): (module, namespace) for name in sorted(names)}
        return module

    def _without_globals(self, function: FunctionType, make: Any, arguments: Any, state: Any, *rest: Any) -> Any:
        namespace = function.__globals__
        if top_level(namespace) in self._project.names and not is_sent_by_value(namespace["__name__"]):
            module = _Reduced(importlib.import_module, namespace["__name__"])
        else:
            module = self.note(namespace, global_names(function.__code__))
        # Two functions can share a variable of the function that has defined them, so the cells travel as they are.
        arguments = function.__code__, _Reduced(vars, module), *arguments[2:4], function.__closure__
        return make, arguments, (state[0], state[1] | {"__globals__": {}, "__closure__": None}), *rest

    def _without_class_variables(self, kind: type, make: Any, arguments: Any, state: Any, *rest: Any) -> Any:
        self.uses.classes[kind] = None
        names = variables.class_variables(kind)
        self.uses.places |= {(kind, name): (kind, vars(kind)) for name in names}
        members = {name: member for name, member in state[0].items() if name not in names}
        return make, arguments, (members, state[1]), *rest


class _CallPickler(_Pickler):
    def reducer_override(self, value: Any) -> Any:
        """A function that its module knows by name is a variable, as it is for the standard library's executors."""
        if isinstance(value, FunctionType | CACHED) and is_sent_by_value(value.__module__):
            name = getattr(value, "__qualname__", "")
            # A script that a profiler runs is in no module.
            for namespace in (
                getattr(sys.modules.get(value.__module__), "__dict__", {}),
                getattr(inspect.unwrap(value), "__globals__", {}),
            ):
                if namespace.get(name) is value:
                    return getattr, (self.note(namespace, [name]), name)
        return super().reducer_override(value)


class _SnapshotPickler(_Pickler):
    """``contained`` has the ids of all objects in the variable, and ``holder_of`` finds an object in another one."""

    def __init__(
        self, file: Any, project: Project, contained: Collection[int], holder_of: Callable[[int], _Variable | None]
    ) -> None:
        self._contained = contained
        self._holder_of = holder_of
        self.needs: dict[SentValue, _Variable] = {}
        self.shared_owners: dict[int, Any] = {}
        self.missing_owners: dict[int, Any] = {}
        super().__init__(file, project)

    def persistent_id(self, value: object) -> tuple[int, int] | None:
        if (other := self._holder_of(id(value))) is None:
            return None
        reference = other.objects[id(value)]
        self.needs[reference.part] = other
        return reference.part.number, reference.position

    def reducer_override(self, value: Any) -> Any:
        if (owner := variables.memory_owner(value)) is not None:
            if id(owner) in self._contained:
                return variables.reduce_view(value)
            if self._holder_of(id(owner)):
                self.shared_owners[id(owner)] = owner
                return variables.reduce_view(value)
            self.missing_owners[id(owner)] = owner
        return super().reducer_override(value)


class ValueSnapshots:
    """What the jobs of one executor, or the job of one call, know of the caller.

    The jobs keep up to ``kept_bytes`` of recent large arguments."""

    def __init__(self, project: Project, kept_bytes: int = 0) -> None:
        self._project = project
        self._kept_bytes = kept_bytes
        self._numbers = itertools.count(1)
        self._variables: dict[Place, _Variable] = {}
        self._holders: dict[int, dict[Place, _Variable]] = {}
        """The variables that contain an object, by its id."""
        self._buffers: WeakValueDictionary[str, SentValue] = WeakValueDictionary()
        self._recent: OrderedDict[SentValue, int] = OrderedDict()
        self._recent_bytes = 0
        self._unchanged: set[SentValue] = set()
        """The snapshots that have been compared with their variables for the present call."""
        self._settings: Settings = {}
        self._added_bytes = 0
        self._with_copied_views: dict[Place, _Variable] = {}
        self.modules = ModuleValues(project)
        self._modules_read_for: set[SentValue] | None = None
        self._offers: list[SentValue] = []
        self._offered: list[SentValue] = []
        self._environment: tuple[object, SentValue] | None = None

    def pickle(
        self,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        *,
        callees: Collection[Callable[..., Any]] = (),
        unchanged: set[SentValue] | None = None,
        is_initializer: bool = False,
        may_repeat_samples: bool = False,
    ) -> PickledCall:
        """``callees`` are the caller's functions, if ``function`` only runs them. A job can ask for the values that it
        lacks only before its initializer.

        Calls with the same set ``unchanged`` read each variable only once. Raises :class:`MalformedError`, and
        :class:`StateError` if the project's files are not what the caller runs."""
        pieces: list[bytes | SentValue] = []
        buffers: list[SentValue] = []

        def stays_in_pickle(buffer: Any) -> bool:
            if len(buffer.raw()) >= variables.LARGE_BUFFER:
                buffers.append(self._part_with(buffer.raw()))
                return False
            return True

        with pickling(callees or [function], self._project.names):
            self._unchanged = set() if unchanged is None else unchanged
            self._added_bytes = 0
            if self._project.names and (unchanged is None or unchanged is not self._modules_read_for):
                self._offer_new_modules(can_be_asked=is_initializer)
                self._modules_read_for = unchanged
            pickler = _CallPickler(
                SimpleNamespace(write=lambda data: pieces.append(self._piece(data))), self._project, stays_in_pickle
            )
            if may_repeat_samples:
                pickler.generator_types = ()
            for address in self.modules.changed:
                pickler.uses.places[address[:-1], address[-1]] = address[:-1], ModuleNamespace(address[:-1])
            pickler.dump((function, arguments, keywords))
            classes: set[type] = set()
            while True:  # a new snapshot of an array outdates those of its views
                used = list(self._used(pickler.uses, pickler, set(), classes))
                snapshots = [variable.part for variable in used if variable.part is not None]
                if len(snapshots) == len(used):
                    break
            added_bytes = self._added_bytes
            settings = self._settings = changed_settings(self._settings, self._project.per_machine)
            self._unchanged = set()
            inherited = [self._environment_part(), *self._offers]
        layout = [piece.number if isinstance(piece, SentValue) else piece for piece in pieces]
        numbers = [part.number for part in snapshots], layout, [part.number for part in buffers], len(classes)
        content = pickle.dumps((inherited[0].number, [part.number for part in inherited[1:]], settings, *numbers))
        parts = with_needs(
            inherited + snapshots + buffers + [piece for piece in pieces if isinstance(piece, SentValue)]
        )
        pieces.clear()  # the pickler is in a reference cycle, and must not keep the parts alive
        buffers.clear()
        return PickledCall(content, parts, len(content) + added_bytes, self._offered)

    def _environment_part(self) -> SentValue:
        present = os.environ._data  # type: ignore[attr-defined]  # decoding every variable would slow each call down
        if self._environment is None or self._environment[0] != present:
            part = SentValue(next(self._numbers), [pickle.dumps(self._project.environment())])
            self._environment = dict(present), part
        return self._environment[1]

    def _offer_new_modules(self, *, can_be_asked: bool) -> None:
        if modules := self.modules.update():
            offers = offers_of(self.modules, modules, self._offered_snapshot, can_be_asked=can_be_asked)
            self._offers.append(SentValue(next(self._numbers), [pickle.dumps(offers)]))
            places = ((address[:-1], address[-1]) for address, offer in offers.variables.items() if offer.part)
            self._offered += filter(None, (self._variables[place].part for place in places if can_be_asked))

    def _offered_snapshot(self, address: Address) -> OfferedSnapshot | None:
        """None if the value cannot travel by itself. One with code from the caller's script joins every call."""
        try:
            variable = self._current((address[:-1], address[-1]), address[:-1], ModuleNamespace(address[:-1]))
        except MalformedError:
            return None
        uses = variable.uses
        homes = [namespace.get("__name__") for place, (_, namespace) in uses.places.items() if type(place[0]) is int]
        homes += [kind.__module__ for kind in uses.classes]
        if uses.modules or any(home in sys.modules and self._project.is_missing(home) for home in homes):
            self.modules.send_always(address)
        if homes or variable.part is None:
            return None
        root = variable.objects.get(id(variable.value))
        reference = None if root is None else (root.part.number, root.position)
        return OfferedSnapshot(
            variable.part.number, variable.identity, reference, variable.part.pieces, uses.has_generator
        )

    def _piece(self, data: Any) -> bytes | SentValue:
        view = pickle.PickleBuffer(data).raw()
        return _copy(data) if len(view) < _LARGE else self._part_with(view)

    def _part_with(self, view: memoryview) -> SentValue:
        part = self._buffers.get(digest := _digest(view))
        if part is None:
            part = self._buffers[digest] = SentValue(next(self._numbers), [variables.copy_of(view)])
            self._added_bytes += len(view)
        if len(view) <= self._kept_bytes:
            self._recent_bytes += len(view) - self._recent.pop(part, 0)
            self._recent[part] = len(view)
            while self._recent_bytes > self._kept_bytes:
                self._recent_bytes -= self._recent.popitem(last=False)[1]
        return part

    def _used(self, uses: _Uses, call: _Pickler, seen: set[object], classes: set[type]) -> Iterator[_Variable]:
        """Yields each variable after those that its code needs. Classes join the call, with their present methods."""
        places = dict(uses.places)
        for module in uses.modules:
            names = (name for name in vars(module) if not name.startswith("__"))
            places |= {(id(vars(module)), name): (_module_of(vars(module)), vars(module)) for name in names}
        if new_classes := [kind for kind in uses.classes if kind not in classes]:
            classes.update(new_classes)
            for kind in new_classes:
                call.dump(kind)
            yield from self._used(call.uses, call, seen, classes)
        for place, (holder, namespace) in places.items():
            if place not in seen and place[1] in namespace:
                seen.add(place)
                variable = self._current(place, holder, namespace)
                yield from self._used(variable.uses, call, seen, classes)
                yield variable

    def _current(self, place: Place, holder: object, namespace: Any) -> _Variable:
        value = namespace[place[1]]
        if place[1] == "__file__":
            value = self._project.paths_in_job.get(value, value)
        variable = self._variables.get(place)
        if variable is not None and (variable.value is not value or any(map(is_sent_by_value, variable.uses.imported))):
            self._outdate(place)
        if variable is None or variable.value is not value:
            variable = self._variables[place] = _Variable(value, next(self._numbers), holder, namespace)
        if not self._is_unchanged(place):
            try:
                self._take_snapshot(place, variable)
            except Exception as error:
                if type(holder) is tuple:
                    raise cannot_travel((*holder, place[1])) from error
                raise
        return variable

    def _is_unchanged(self, place: Place) -> bool:
        variable = self._variables[place]
        if variable.part is None or variable.part in self._unchanged:
            return variable.part is not None
        try:
            is_unchanged = self._walk(variable)[0] == variable.digest
        except Exception:  # this matters only to a call that names the variable
            is_unchanged = False
        if is_unchanged:
            self._unchanged.add(variable.part)
        else:
            self._outdate(place)
        return is_unchanged

    def _walk(self, variable: _Variable) -> tuple[str, Any]:
        digest = FileHash(blake3=True)
        value = variable.value.local if isinstance(variable.value, RunsAsJob) else variable.value
        memo = variables.walk([value, *variable.shared_owners.values()], self._travels, digest.update)
        return digest.digest(), memo

    def _travels(self, function: FunctionType) -> bool:
        return self._project.is_missing(function.__module__) or "<" in function.__qualname__

    def _outdate(self, place: Place) -> None:
        variable = self._variables[place]
        for address in variable.objects:
            del self._holders[address][place]
            if not self._holders[address]:
                del self._holders[address]
        variable.part = None
        variable.objects = {}
        variable.shared_owners = {}
        variable.missing_owners = {}
        self._with_copied_views.pop(place, None)

    def _holder_of(self, address: int) -> _Variable | None:
        if address not in self._holders:
            return None
        holders = list(self._holders[address].items())
        return next((variable for place, variable in holders if self._is_unchanged(place)), None)

    def _can_be_shared(self, value: object) -> bool:
        """Whether it matters that two variables have the same object, and not only equal ones."""
        if isinstance(value, FunctionType):
            return self._travels(value)
        return not isinstance(value, _NEVER_SHARED) and type(value).__module__ != "numpy.dtypes"

    def _take_snapshot(self, place: Place, variable: _Variable) -> None:
        variable.digest, memo = self._walk(variable)
        contained = memo.copy()
        sharers = {
            other_place: other
            for address in contained.keys() & self._holders.keys()
            for other_place, other in self._holders[address].items()
        }
        pieces: list[bytes] = []
        pickler = _SnapshotPickler(
            SimpleNamespace(write=lambda data: pieces.append(_copy(data))), self._project, contained, self._holder_of
        )
        pickler.dump(((variable.holder, place[1]), variable.identity, variable.value))
        variable.shared_owners = pickler.shared_owners
        variable.missing_owners = pickler.missing_owners
        if variable.shared_owners:
            variable.digest, memo = self._walk(variable)
            contained = memo.copy()
        part = SentValue(next(self._numbers), pieces, tuple(pickler.needs))
        written = pickler.memo.copy()
        for address, (_, value) in contained.items():
            if not self._can_be_shared(value):
                continue
            if address in written:
                variable.objects[address] = _Reference(value, part, written[address][0])
            elif other := self._holder_of(address):
                variable.objects[address] = other.objects[address]
        pickler.dump([reference.position for reference in variable.objects.values() if reference.part is part])
        for other in pickler.needs.values():
            pickler.uses.add(other.uses)
        # A job may have changed the shared object through such a variable. It then has to report the conflict.
        for other_place, other in sharers.items():
            if other.part is None:
                pickler.uses.places[other_place] = other.holder, other.namespace
        variable.part = part
        variable.uses = pickler.uses
        self._added_bytes += part.size
        self._unchanged.add(part)
        for address in variable.objects:
            self._holders.setdefault(address, {})[place] = variable
        if variable.missing_owners:
            self._with_copied_views[place] = variable
        for other_place, other in list(self._with_copied_views.items()):
            if other is not variable and not other.missing_owners.keys().isdisjoint(variable.objects):
                self._outdate(other_place)


def with_needs(parts: list[SentValue]) -> list[SentValue]:
    found: dict[SentValue, None] = {}
    while parts:
        if (part := parts.pop()) not in found:
            found[part] = None
            parts += part.needs
    return list(reversed(found))


def _copy(data: Any) -> bytes:
    """The caller may change an array after the call is submitted."""
    return data if type(data) is bytes else bytes(pickle.PickleBuffer(data).raw())


def _digest(data: bytes | memoryview) -> str:
    digest = FileHash(blake3=True)
    digest.update(data)
    return digest.digest()


def _reduce_cell(cell: CellType) -> tuple[Any, ...]:
    try:
        return variables.empty_cell, (), [cell.cell_contents], None, None, variables.fill_cell
    except ValueError:  # it has no value yet
        return variables.empty_cell, ()


def _module_of(namespace: dict[str, Any]) -> _Reduced:
    return _module(id(namespace), str(namespace.get("__name__")), namespace.get("__package__"))


@functools.lru_cache(maxsize=256)
def _module(address: int, name: str, package: str | None) -> _Reduced:
    return _Reduced(variables.module, f"{name} at {address}", name, package)


def _has_module_globals(function: FunctionType) -> bool:
    """Generated functions have global variables of their own. A script that a profiler runs is in no module."""
    name = str(function.__globals__.get("__name__"))
    return name.endswith("main__") or getattr(sys.modules.get(name), "__dict__", None) is function.__globals__
