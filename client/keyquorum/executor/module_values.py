"""Notices when the variables of the caller's ``modules`` change.

Each variable is offered to the jobs once (:mod:`keyquorum.executor.offers`). One that changes afterwards is a part of
every later call.
"""

from __future__ import annotations

import functools
import logging
import operator
import os
import re
import sys
from collections.abc import Callable, Iterator
from enum import Enum
from types import BuiltinFunctionType, GenericAlias, MemberDescriptorType, ModuleType
from typing import Any, NamedTuple

from keyquorum.executor import variables
from keyquorum.executor.inherited.comparison import is_listed
from keyquorum.executor.inherited.fingerprints import fingerprint
from keyquorum.executor.inherited.module_variables import (
    Absent,
    Address,
    holder_at,
    is_definition,
    name_of,
    read,
    variables_of,
)
from keyquorum.executor.project import Project
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.file_hash import FileHash

_NAMESPACES = (ModuleType, type)
_CONSTANTS = (
    *(type(None), int, float, complex, str, bytes, Enum, re.Pattern, logging.Logger, ModuleType),
    *(BuiltinFunctionType, MemberDescriptorType, GenericAlias, property, functools.cached_property),
)


class ModuleValue(NamedTuple):
    value: Any
    fingerprint: bytes
    digest: str
    """It differs after a change in place."""
    size: int


class ModuleNamespace:
    """The present variables of the module, class, function or cell at an address."""

    def __init__(self, address: Address) -> None:
        self._address = address

    def __contains__(self, name: str) -> bool:
        return True

    def __getitem__(self, name: str) -> Any:
        return read(holder_at(self._address), name)


class ModuleValues:
    def __init__(self, project: Project) -> None:
        self.project = project
        self._modules: list[ModuleType] = []
        self.offered: dict[Address, ModuleValue] = {}
        """The variables that still have the value with which they were offered."""
        self.changed: dict[Address, ModuleValue | None] = {}
        """The others, each with its offered value."""
        self.names: set[Address] = set()
        """All variables, also those in ``per_machine``."""
        self._look: Callable[[], list[object]] = list
        self._seen: list[object] = []
        self._mutable: list[object] = []
        self._digest = ""

    def update(self) -> list[str]:
        """Note the changes, and return the modules that the caller has imported since the last time.

        Raises :class:`MalformedError`, and the errors of :meth:`Project.imported`."""
        modules = self.project.imported()
        is_same = modules == self._modules and all(map(operator.is_, self._look(), self._seen))
        if is_same and (not self._mutable or _content_of(self._mutable)[0] == self._digest):
            return []
        known = {module.__name__ for module in self._modules}
        holders = {address: holder for module in modules for address, holder in variables_of(module)}
        present = dict(self._compared(holders))
        contents: dict[int, ModuleValue] = {}
        for address in {**present, **self.offered}:
            value = present.get(address, Absent)
            if address[0] not in known:
                contents[id(value)] = self.offered[address] = contents.get(id(value)) or self._value_of(value)
            elif not any(address[:end] in self.changed for end in range(2, len(address))):
                self._compare(address, value)
        self.names = set(holders)
        self._modules = modules
        self._remember(holders)
        return [module.__name__ for module in modules if module.__name__ not in known]

    def contents(self) -> dict[Address, object]:
        """For each variable, its fingerprint if it was offered, and otherwise its value."""
        fingerprints = {address: offered.fingerprint for address, offered in self.offered.items()}
        return fingerprints | {address: ModuleNamespace(address[:-1])[address[-1]] for address in self.changed}

    def _compared(self, holders: dict[Address, Any]) -> Iterator[tuple[Address, Any]]:
        """A function's defaults are the job's own too if one of them is a value in ``per_machine``."""
        values = {address: read(holder, address[-1]) for address, holder in holders.items()}
        listed = {address for address in values if is_listed(address, self.project.per_machine)}
        own = {id(values[address]) for address in listed} - {id(None)}
        for address, value in values.items():
            defaults = (value.values() if type(value) is dict else value) if address[-1].endswith("defaults__") else ()
            if address not in listed and own.isdisjoint(map(id, defaults)):
                yield address, value

    def _value_of(self, value: object) -> ModuleValue:
        return ModuleValue(value, fingerprint(value, self.project.names, self.project.roots), *_content_of([value]))

    def _compare(self, address: Address, value: object) -> None:
        earlier = self.offered.get(address) or self.changed.get(address)
        if self.is_own_definition(address, value):  # it can have been reloaded, or put back
            present = earlier if earlier is not None and earlier.value is value else self._value_of(value)
            if earlier is None or present.fingerprint != earlier.fingerprint:
                raise cannot_travel(address)
            self.offered[address] = present
            self.changed.pop(address, None)
        elif earlier is None or earlier.value is not value or _content_of([value])[0] != earlier.digest:
            self.send_always(address)

    def send_always(self, address: Address) -> None:
        self.changed.setdefault(address, self.offered.pop(address, None))

    @staticmethod
    def is_own_definition(address: Address, value: Any) -> bool:
        """Whether a pickle of the value would only name this variable, so that a job would find its own value there."""
        return is_definition(value) and f"{value.__module__}.{value.__qualname__}" == ".".join(map(str, address))

    def _remember(self, holders: dict[Address, Any]) -> None:
        """Prepare a quick check, so that a call need not list the variables again if nothing has changed."""
        owners = {id(holder): holder for holder in (*self._modules, *holders.values())}.values()
        namespaces = [vars(owner) for owner in owners if hasattr(owner, "__dict__")]
        others = [(holder, address[-1]) for address, holder in holders.items() if not isinstance(holder, _NAMESPACES)]

        def look() -> list[object]:
            values = [read(holder, name) for holder, name in others]
            for namespace in namespaces:
                values += namespace.values()
                values.append(Absent)
            return values

        self._look = look
        self._seen = look()
        values = (offered.value for offered in self.offered.values())
        self._mutable = [value for value in values if not _is_constant(value)]
        self._digest = _content_of(self._mutable)[0]


def _is_constant(value: object) -> bool:
    if type(value) in (tuple, frozenset):
        return all(map(_is_constant, value))  # type: ignore[call-overload]
    kind = type(value)
    return issubclass(kind, _CONSTANTS) or kind.__module__ in ("typing", "__future__") or is_definition(value)


def cannot_travel(address: Address) -> MalformedError:
    name = name_of(address)
    return MalformedError(
        Reason.MALFORMED,
        f"you have changed `{name}`, and its value cannot be sent to a worker",
        next_step=f"Change it in the job too, or keep the job's value with per_machine=[{name.rpartition('.')[2]!r}].",
    )


def _content_of(values: list[object]) -> tuple[str, int]:
    """A digest of the values that differs after a change in place, and their size."""
    digest = FileHash(blake3=True)
    sizes = [sys.getsizeof(value) for value in values if type(value) in (str, bytes)]  # the walk skips these

    def update(data: memoryview) -> None:
        digest.update(data)
        sizes.append(len(data))

    try:
        variables.walk(values, lambda function: "<" in function.__qualname__, update)
    except Exception:  # another thread is changing a value, or it is nested too deeply
        return os.urandom(8).hex(), 0
    return digest.digest(), sum(sizes)
