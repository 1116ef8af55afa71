"""Reads a function's return value.

A pickle can run any code. The job's packages wrote this one, and it is read next to the owner's keys. By default it may
therefore only contain data. A hostile value can still use much memory or time.
"""

from __future__ import annotations

import importlib
import io
import pickle
from typing import Any, Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError

__all__ = ["read_value"]

# Only types that are written in C: a pickle can set attributes of the other classes that it names.
_DATA: Final = {
    "builtins": ("complex", "range"),
    "collections": ("OrderedDict", "deque"),
    "datetime": ("date", "datetime", "time", "timedelta", "timezone"),
    "decimal": ("Decimal",),
}


class _Unpickler(pickle.Unpickler):
    def persistent_load(self, saved: Any) -> Any:
        number, data = saved
        array = importlib.import_module("numpy.lib.format").read_array(io.BytesIO(data), allow_pickle=False)
        return array[()] if number else array


class _DataUnpickler(_Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if name not in _DATA.get(module, ()):
            raise RefusedError(
                Reason.UNSUPPORTED,
                "the function returned an object that can run code when it is read",
                expected="numbers, texts, bytes, dates, NumPy arrays, and lists, tuples, sets or dictionaries of them",
                actual=ascii(f"{module}.{name}")[:80],
                next_step="If you trust the job and its packages, set allow_pickle=True and call FUNCTION.result(JOB).",
            )
        return super().find_class(module, name)


def read_value(data: bytes, *, allow_pickle: bool = False) -> Any:
    """Raises :class:`RefusedError` (``UNSUPPORTED``) for more than data, and :class:`MalformedError`."""
    try:
        return (_Unpickler if allow_pickle else _DataUnpickler)(io.BytesIO(data)).load()
    except RefusedError:
        raise
    except Exception as error:
        why = str(error) if isinstance(error, ImportError) else type(error).__name__  # others can quote the value
        raise MalformedError(Reason.MALFORMED, "the function's return value cannot be read", actual=why) from None
