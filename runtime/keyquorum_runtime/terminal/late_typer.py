"""Loads only typer's declarations of parameters, until a command needs more of it.

A plain command line is read without typer's parser (:mod:`keyquorum_runtime.terminal.plain_line`). The rest of typer
would still be a tenth of a quick command's time.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec

__all__ = ["install"]


def install() -> None:
    """Applies to every later ``import typer``. Call it only in a process that is the command's own."""
    if "typer" in sys.modules or (spec := find_spec("typer")) is None or (loader := spec.loader) is None:
        return
    package = sys.modules["typer"] = module_from_spec(spec)

    def member(name: str) -> object:
        if name in ("Argument", "Option"):
            return getattr(import_module("typer.params"), name)
        if find_spec(f"typer.{name}") is not None:
            return import_module(f"typer.{name}")
        vars(package).pop("__getattr__", None)
        loader.exec_module(package)
        return getattr(package, name)

    vars(package)["__getattr__"] = member
