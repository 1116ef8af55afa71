"""Reads a function's return value or exception.

A pickle can run any code. The job's packages wrote this one, and it is read next to the owner's keys. By default it may
therefore only contain data (:mod:`keyquorum.executor.results`). A hostile value can still use much time.
"""

from __future__ import annotations

import builtins
import io
import linecache
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from keyquorum.executor.results.classes import Classes, fill
from keyquorum.executor.results.libraries import exactly
from keyquorum.executor.results.printed import remove_escapes
from keyquorum.executor.results.tree import WRITERS, ArrayUnpickler, forms_with, read_data
from keyquorum.executor.writer import SCALARS, SENT_FILES
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, printable

SENT_CLASSES: Final[WeakSet[type]] = WeakSet()
"""The caller's classes that jobs have got with their code."""
_MAX_TRACEBACK: Final = 1 << 15
_FRAME_WITHOUT_SOURCE: Final = re.compile(r'(?m)^([ |]*  )File "(.+)", line ([0-9]{1,9}), in .+\n(?!\1  )')


class _TrustingUnpickler(ArrayUnpickler):
    """For ``allow_pickle``. Other objects may need their parts at once, so each form is rebuilt where it occurs."""

    def find_class(self, module: str, name: str) -> Any:
        if module in WRITERS and name == "rebuild":
            forms = forms_with(Classes(load=partial(read_value, allow_pickle=True)))
            return lambda form, *parts: forms[form](*parts)
        if module in WRITERS and name == "fill":
            return partial(fill, is_trusted=True)
        found = super().find_class(module, name)
        if not (module.startswith("cloudpickle") and name == "_class_setstate"):
            return found
        # An instance comes back with the job's copy of its class, which must not overwrite the caller's own.
        return lambda kind, state: kind if kind in SENT_CLASSES else found(kind, state)


def read_value(data: bytes | memoryview, *, allow_pickle: bool = False, buffers: Iterable[memoryview] = ()) -> Any:
    """Raises :class:`RefusedError` (``UNSUPPORTED``) for more than data, and :class:`MalformedError`."""
    try:
        return (
            _TrustingUnpickler(io.BytesIO(data), buffers=buffers).load() if allow_pickle else read_data(data, buffers)
        )
    except RefusedError:
        raise
    except ImportError as error:
        step = "Install that package on this machine, or return the value in another form."
        raise MalformedError(
            Reason.MALFORMED, "the function's return value cannot be read", actual=error, next_step=step
        ) from None
    except Exception as error:
        why = type(error).__name__  # the error's text can quote the value
        raise MalformedError(Reason.MALFORMED, "the function's return value cannot be read", actual=why) from None


def read_error(data: bytes, *, allow_pickle: bool = False) -> Exception:
    """The exception of a call, with its own class or else the nearest one that this process has imported.

    A note has the traceback from the worker."""
    try:
        classes, arguments, text, whole = read_value(data)
        if type(text) is not str or any(type(part) not in SCALARS for part in exactly(tuple, arguments)):
            raise TypeError("this describes no exception")
        known = [getattr(builtins, name, None) for name in classes]
        note = f"On the worker:\n{with_source_lines(printable(text[-_MAX_TRACEBACK:]))}"
    except (KeyquorumError, TypeError, ValueError):
        return MalformedError(Reason.MALFORMED, "the function's exception cannot be read")
    error: object = None
    with suppress(KeyquorumError):
        error = read_value(whole, allow_pickle=allow_pickle)
    if not isinstance(error, Exception):
        error = _built_in(known, arguments)
    remove_escapes(error)
    BaseException.add_note(error, note)
    return error


def _built_in(classes: list[object], arguments: Any) -> Exception:
    for kind in classes:
        # SystemExit and KeyboardInterrupt must not end the caller.
        if isinstance(kind, type) and issubclass(kind, Exception):
            with suppress(TypeError, ValueError):  # some classes need special arguments
                return kind(*arguments)
    return RuntimeError("the function was ended")


def with_source_lines(traceback: str) -> str:
    """Adds the lines of the caller's own files and notebook cells, which the job has only as compiled code."""

    def add_line(frame: re.Match[str]) -> str:
        # The job must not be able to have any other file read into an error message.
        line = linecache.getline(frame[2], int(frame[3])).strip() if frame[2] in SENT_FILES else ""
        return f"{frame[0]}{frame[1]}  {line}\n" if line else frame[0]

    return _FRAME_WITHOUT_SOURCE.sub(add_line, traceback)
