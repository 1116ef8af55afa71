"""Calls a function inside a job: ``python program.py VERSION``. keyquorum need not be installed there."""

from __future__ import annotations

import asyncio
import functools
import inspect
import io
import os
import pickle
import sys
from pathlib import Path
from typing import Any

import cloudpickle

CALL = "call.pickle"
VALUE = "value.pickle"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


class CodePickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, value: object) -> Any:
        if isinstance(value, functools.cached_property):  # in Python 3.11, it has a lock
            return functools.cached_property, (value.func,), {"attrname": value.attrname}
        return super().reducer_override(value)


class ValuePickler(CodePickler):
    def persistent_id(self, value: Any) -> tuple[bool, bytes] | None:
        """Write NumPy's arrays and numbers in its own format, which can be read without running code."""
        numpy = sys.modules.get("numpy")
        if numpy is None or not (type(value) is numpy.ndarray or isinstance(value, numpy.generic)):
            return None
        if value.dtype.hasobject:
            return None
        file = io.BytesIO()
        numpy.save(file, value, allow_pickle=False)
        return isinstance(value, numpy.generic), file.getvalue()


def require_python(version: str) -> None:
    if version != PYTHON:
        sys.exit(f"The function is for Python {version}. Call it from Python {PYTHON}, which the worker has.")


def call(function: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    value = function(*arguments, **keywords)
    return asyncio.run(value) if inspect.iscoroutine(value) else value


def main() -> None:
    require_python(sys.argv[1])
    value = call(*pickle.loads(Path(CALL).read_bytes()))  # noqa: S301 - from the job's owner
    with Path(os.environ["KEYQUORUM_OUTPUT"], VALUE).open("wb") as file:
        ValuePickler(file).dump(value)


if __name__ == "__main__":
    main()
