"""Calls a function inside a job: ``python -m keyquorum_calls.program VERSION``.

keyquorum need not be installed there.
"""

from __future__ import annotations

import asyncio
import importlib.util
import inspect
import linecache
import os
import pickle
import sys
import traceback
from pathlib import Path
from typing import Any, NoReturn

from . import variables
from .inherited import SettingError, comparison, environment, generators
from .inherited.library_settings import apply_settings
from .versions import imported_versions
from .writer import describe_error, write_value

CALL = "call.pickle"
VALUE = "value.pickle"
ERROR = "error.pickle"
VERSIONS = "versions.json"
REFUSAL = "refusal.txt"
DRAWN = "drawn"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_ADD_PACKAGE = "Name it in `packages`, or in `modules` if it is your own code.\n"

Invocation = tuple[Any, tuple[Any, ...], dict[str, Any]]
"""A function, its arguments and its keywords."""


def require_python(version: str) -> None:
    if version != PYTHON:
        sys.exit(f"The function is for Python {version}. Call it from Python {PYTHON}, which the worker has.")


def run(content: bytes, *, is_last: bool = False, may_ask: bool = False) -> Any:
    """Gives this process the caller's settings and variables, and runs the call.

    Raises the call's exception, and those of :func:`comparison.compare`."""
    surroundings, offers, settings, snapshots, *invocation = pickle.loads(content)  # noqa: S301 - from the job's owner
    try:
        environment.take_over(surroundings, variables.load_part, variables.is_from_caller)
        for part in offers:
            comparison.compare(part, may_ask=may_ask)
        apply_settings(settings)
        variables.take_over_all(snapshots, comparison.are_equal, is_last=is_last)
        loaded = variables.load_invocation(*invocation)
        if is_last:
            variables.forget_all_parts()
        return call(*loaded)
    finally:
        environment.require_none_missed()
        comparison.require_all_compared()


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
    # For the caller's script, which is not here, Python would show the lines of this job's own main module.
    for frame, _ in traceback.walk_tb(error.__traceback__):
        file = frame.f_code.co_filename
        if frame.f_globals.get("__name__") == "__main__" and not os.path.exists(file):
            linecache.cache[file] = (0, None, [], file)
    return describe_error(error, _ADD_PACKAGE if isinstance(error, ModuleNotFoundError) else "")


def _end_forked_process(error: BaseException) -> NoReturn:
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        os._exit(error.code or 0)
    traceback.print_exception(error)
    os._exit(1)


def _read_call() -> bytes:
    with Path(CALL).open("rb") as file:
        content, parts = pickle.load(file)  # noqa: S301 - from the job's owner
    while parts:
        variables.keep_part(*parts.popitem())
    return bytes(content)


def main() -> None:
    require_python(sys.argv[1])
    output = Path(os.environ["KEYQUORUM_OUTPUT"])
    try:
        value = run(_read_call(), is_last=True)
        (output / DRAWN).write_bytes(generators.take_drawn())
    except SettingError as error:
        (output / REFUSAL).write_text(str(error), "utf-8")
        raise
    except Exception as error:
        (output / ERROR).write_bytes(describe(error))
        raise
    finally:
        (output / VERSIONS).write_bytes(imported_versions())
    with (output / VALUE).open("wb") as file:
        file.writelines(write_value(value)[0])


if __name__ == "__main__":
    main()
