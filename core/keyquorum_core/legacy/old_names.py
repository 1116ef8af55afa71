"""Keeps the module paths and names of release 0.2 importable, for the programs that use them.

Each distribution has two tables in ``legacy.moved``, and passes them to :func:`keep` when it is first imported. An old
path gives the present module itself. An old package gives a stand-in, because its modules may be in several packages
now. No module is loaded before a program asks for it. keyquorum itself uses only the present names.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

_MODULES: dict[str, str] = {}
_NAMES: dict[str, Mapping[str, str]] = {}


def keep(modules: Mapping[str, str], names: Mapping[str, Mapping[str, str]]) -> None:
    """Add the tables of a distribution.

    ``modules`` has the present path for each old one. A package takes its modules along, unless they have their own
    entry. ``names`` has, for a present module, the names that it has lost, each with ``module:name`` of today.
    """
    _MODULES.update(modules)
    _NAMES.update(names)
    for loaded in names.keys() & sys.modules.keys():  # a program can import it before the package with this table
        vars(sys.modules[loaded])["__getattr__"] = partial(_lost_name, loaded)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


def _present_path(path: str) -> str | None:
    """None if neither the module nor one of its packages has moved."""
    above = path
    while above and above not in _MODULES:
        above = above.rpartition(".")[0]
    return _MODULES[above] + path.removeprefix(above) if above else None


def _lost_name(module: str, name: str) -> object:
    if name not in _NAMES[module]:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    home, _, present = _NAMES[module][name].partition(":")
    return getattr(import_module(home), present)


def _member(package: str, present: str, name: str) -> object:
    """A module of an old package, or else a name of the present package."""
    if not name.startswith("__") and find_spec(f"{package}.{name}") is not None:
        return import_module(f"{package}.{name}")
    return getattr(import_module(present), name)


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in _NAMES:
            others = (each.find_spec(name, path, target) for each in sys.meta_path if each is not self)
            spec = next(filter(None, others), None)
            if spec is not None:
                spec.loader = _WithLostNames(spec.loader)  # type: ignore[assignment]
            return spec
        present = _present_path(name)
        if present is None:
            return None
        try:
            spec = find_spec(present)
        except ModuleNotFoundError:  # it would be inside a module that is no package
            return None
        if spec is None:
            return None
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(name, _OldPath(present), is_package=is_package)  # type: ignore[arg-type]


class _OldPath:
    """The loader of a module or package that has moved."""

    def __init__(self, present: str) -> None:
        self._present = present

    def create_module(self, spec: ModuleSpec) -> None:
        """Python's default is sufficient."""

    def exec_module(self, module: ModuleType) -> None:
        if hasattr(module, "__path__"):
            vars(module)["__getattr__"] = partial(_member, module.__name__, self._present)
        else:
            sys.modules[module.__name__] = import_module(self._present)


class _WithLostNames:
    """The usual loader of a module, which also lets the module answer for the names that it has lost."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(_lost_name, module.__name__)
        self._loader.exec_module(module)


_FINDER = _Finder()
