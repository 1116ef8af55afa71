"""Loads chosen modules at the first use of one of their members, and not at ``import``.

Libraries import much that a quick command never uses. For example, asyncio imports ``ssl``, and protobuf imports its
implementation in pure Python. Their code cannot be changed here, so ``import`` gives them a stand-in.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Final, Self

__all__ = ["install"]

_KNOWN: Final[Mapping[str, Mapping[str, object]]] = {
    "subprocess": {"PIPE": -1, "STDOUT": -2, "DEVNULL": -3},
    "typing_extensions": {"Self": Self},
}
"""All that asyncio and gRPC take from these modules while they are imported. A test compares it with the real ones."""


class _StandIns:
    """Answers the first import of each of these modules. Python's own import loads the real one, with its locks."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = set(names)
        self._lock = threading.Lock()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._names:
            return None
        self._names.discard(name)
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.submodule_search_locations is not None:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Python's default is sufficient."""

    def exec_module(self, stand_in: ModuleType) -> None:
        name = stand_in.__name__

        def member(wanted: str) -> object:
            if wanted == "__path__":  # each import asks whether it has a package
                raise AttributeError(wanted)
            with self._lock:
                if sys.modules.get(name) is stand_in:
                    del sys.modules[name]
            return getattr(import_module(name), wanted)

        vars(stand_in).update(_KNOWN.get(name, {}), __getattr__=member)


def install(names: Iterable[str]) -> None:
    """Applies to those of these modules that are not loaded yet. Call it only in a process that is the command's own.

    They must be no packages, their import must change nothing else, and no one may assign to their members.
    """
    sys.meta_path.insert(0, _StandIns(set(names) - sys.modules.keys()))
