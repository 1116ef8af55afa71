"""Calls a function inside a job: ``python program.py VERSION``. keyquorum need not be installed there."""

from __future__ import annotations

import asyncio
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


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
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


def main() -> None:
    if sys.argv[1] != PYTHON:
        sys.exit(f"The function is for Python {sys.argv[1]}. Call it from Python {PYTHON}, which the worker has.")
    function, arguments, keywords = pickle.loads(Path(CALL).read_bytes())  # noqa: S301 - from the job's owner
    value = function(*arguments, **keywords)
    if inspect.iscoroutine(value):
        value = asyncio.run(value)
    with Path(os.environ["KEYQUORUM_OUTPUT"], VALUE).open("wb") as file:
        _Pickler(file).dump(value)


if __name__ == "__main__":
    main()
