"""Loads typer only when a command needs more of it than ``Option`` and ``Argument``.

A plain command line is read without typer's parser (:mod:`keyquorum_runtime.terminal.plain_line`). Typer would still be
a seventh of a quick command's time.
"""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from typing import Any

__all__ = ["Declared", "install"]


class Declared:
    """A call of ``typer.Option`` or ``typer.Argument``. It turns into typer's own object when typer is loaded."""

    def __init__(self, function: str, given: tuple[Any, ...], settings: dict[str, Any]) -> None:
        self.function, self.given, self.settings = function, given, settings


def install() -> None:
    """Applies to every later ``import typer``. Call it only in a process that is the command's own."""
    if "typer" in sys.modules or (spec := find_spec("typer")) is None or (loader := spec.loader) is None:
        return
    package = sys.modules["typer"] = module_from_spec(spec)
    waiting: list[Declared] = []

    def declare(function: str, /, *given: Any, **settings: Any) -> object:
        if "__getattr__" not in vars(package):  # someone took the function before typer was loaded
            return getattr(package, function)(*given, **settings)
        waiting.append(Declared(function, given, settings))
        return waiting[-1]

    def member(name: str) -> object:
        if name in ("Argument", "Option"):
            return partial(declare, name)
        if find_spec(f"typer.{name}") is not None:
            return import_module(f"typer.{name}")
        vars(package).pop("__getattr__", None)
        loader.exec_module(package)
        while waiting:  # they are inside annotations, where nothing can be exchanged
            each = waiting.pop()
            real = getattr(package, each.function)(*each.given, **each.settings)
            each.__class__, each.__dict__ = type(real), vars(real)
        return getattr(package, name)

    vars(package)["__getattr__"] = member
