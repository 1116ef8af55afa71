"""Reads a function's return value.

A pickle can run any code. The job's packages wrote this one, and it is read next to the owner's keys. By default it may
therefore only contain data. A hostile value can still use much memory or time.
"""

from __future__ import annotations

import builtins
import importlib
import io
import pickle
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, printable

__all__ = ["SENT_CLASSES", "read_error", "read_value"]

# Only types that are written in C: a pickle can set attributes of the other classes that it names.
_DATA: Final = {
    "builtins": ("complex", "range"),
    "collections": ("OrderedDict", "deque"),
    "datetime": ("date", "datetime", "time", "timedelta", "timezone"),
    "decimal": ("Decimal",),
}


SENT_CLASSES: Final[WeakSet[type]] = WeakSet()
"""The caller's classes that jobs have got with their code."""


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if not (module.startswith("cloudpickle") and name == "_class_setstate"):
            return found
        # An instance comes back with the job's copy of its class, which must not overwrite the caller's own.
        return lambda kind, state: kind if kind in SENT_CLASSES else found(kind, state)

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
                next_step="If you trust the job and its packages, set allow_pickle=True. A decorated function can"
                " then read this value with FUNCTION.result(JOB).",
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


def read_error(data: bytes) -> Exception:
    """The exception of a call, as the nearest built-in class. A note has the traceback from the worker."""
    try:
        classes, arguments, text = read_value(data)
        known = [getattr(builtins, name, None) for name in classes]
        note = f"On the worker:\n{printable(text)}"
    except (KeyquorumError, TypeError, ValueError):
        return MalformedError(Reason.MALFORMED, "the function's exception cannot be read")
    for kind in known:
        # SystemExit and KeyboardInterrupt must not end the caller.
        if isinstance(kind, type) and issubclass(kind, Exception):
            with suppress(TypeError, ValueError):  # some classes need special arguments
                error = kind(*arguments)
                break
    else:
        error = RuntimeError("the function was ended")
    error.add_note(note)
    return error
