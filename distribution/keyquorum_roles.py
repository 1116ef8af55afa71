"""The roles' commands in the distribution that contains all packages (docs/guides/setup/install.md).

A role's dependencies are installed only with its extra. Without it, the command says so.
"""

from __future__ import annotations

import sys
from importlib import import_module

from keyquorum_runtime.extras import needs_extra
from keyquorum_runtime.terminal.refusals import refusals


def custodian() -> None:
    """``keyquorum-custodian``"""
    _run("keyquorum_custodian.cli", "custodian")


def coordinator() -> None:
    """``keyquorum-coordinator``"""
    _run("keyquorum_coordinator.cli", "coordinator")


def worker() -> None:
    """``keyquorum-worker``"""
    _run("keyquorum_gpu_worker.cli", "worker")


def admission() -> None:
    """``keyquorum-admission``"""
    _run("keyquorum_admission.cli", "admission")


def _run(module: str, extra: str) -> None:
    with refusals(as_json="--json" in sys.argv[1:]), needs_extra(extra, f"the {extra}"):
        if "--version" in sys.argv[1:2]:  # it loads none of the role's packages
            _require_packages(extra)
        import_module(module).main()


def _require_packages(extra: str) -> None:
    """Raises :class:`ModuleNotFoundError` for the first package of the extra that is not installed."""
    from importlib import metadata

    from packaging.requirements import Requirement

    for needed in map(Requirement, metadata.requires("keyquorum") or ()):
        if needed.marker is not None and needed.marker.evaluate({"extra": extra}):
            metadata.distribution(needed.name)
