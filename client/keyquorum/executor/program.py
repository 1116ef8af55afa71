"""Calls a function inside a job: ``python -m keyquorum_calls.program VERSION``.

keyquorum need not be installed there.
"""

from __future__ import annotations

import asyncio
import importlib.util
import inspect
import os
import pickle
import sys
import traceback
from pathlib import Path
from typing import Any, NoReturn

from .variables import load_only_call
from .versions import imported_versions
from .writer import ValuePickler, describe_error

CALL = "call.pickle"
VALUE = "value.pickle"
ERROR = "error.pickle"
VERSIONS = "versions.json"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_ADD_PACKAGE = "Name it in `packages`, or in `modules` if it is your own code.\n"

Invocation = tuple[Any, tuple[Any, ...], dict[str, Any]]
"""A function, its arguments and its keywords."""


def require_python(version: str) -> None:
    if version != PYTHON:
        sys.exit(f"The function is for Python {version}. Call it from Python {PYTHON}, which the worker has.")


def call(function: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    """Only this process returns. A process that the function has forked must not answer too."""
    process = os.getpid()
    try:
        value = function(*arguments, **keywords)
        value = asyncio.run(value) if inspect.iscoroutine(value) else value
    except BaseException as error:
        if os.getpid() != process:
            _end_forked_process(error)
        raise
    if os.getpid() != process:
        os._exit(0)
    return value


def call_each(invocations: list[Invocation]) -> list[Any]:
    """Runs a chunk of ``map``, or a batch of joblib."""
    return [call(*invocation) for invocation in invocations]


def call_seeded(states: dict[str, Any], invocation: Invocation) -> Any:
    """Continues the caller's global random generators, as a forked process does, and then runs the initializer."""
    if "numpy" in states and importlib.util.find_spec("numpy"):
        importlib.import_module("numpy.random").set_state(states["numpy"])
    if "torch" in states and importlib.util.find_spec("torch"):
        torch = importlib.import_module("torch")
        seed, state = states["torch"]
        torch.manual_seed(seed)  # this also seeds the GPUs
        torch.set_rng_state(torch.tensor(state, dtype=torch.uint8))
    return call(*invocation)


def describe(error: BaseException) -> bytes:
    return describe_error(error, _ADD_PACKAGE if isinstance(error, ModuleNotFoundError) else "")


def _end_forked_process(error: BaseException) -> NoReturn:
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        os._exit(error.code or 0)
    traceback.print_exception(error)
    os._exit(1)


def _read_call() -> Any:
    with Path(CALL).open("rb") as file:
        return load_only_call(*pickle.load(file))  # noqa: S301 - from the job's owner


def main() -> None:
    require_python(sys.argv[1])
    output = Path(os.environ["KEYQUORUM_OUTPUT"])
    try:
        value = call(*_read_call())
    except Exception as error:
        (output / ERROR).write_bytes(describe(error))
        raise
    finally:
        (output / VERSIONS).write_bytes(imported_versions())
    with (output / VALUE).open("wb") as file:
        ValuePickler(file).dump(value)


if __name__ == "__main__":
    main()
