"""Reads a function's return value or exception.

A pickle can run any code. The job's packages wrote this one, and it is read next to the owner's keys. By default it may
therefore only contain data (:mod:`keyquorum.executor.results`).
"""

from __future__ import annotations

import builtins
import io
import linecache
import pickle
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Final
from weakref import WeakSet

from keyquorum.executor.results.classes import Classes
from keyquorum.executor.results.limits import CopyBudget, exactly, list_of
from keyquorum.executor.results.printed import make_plain
from keyquorum.executor.results.reader import LIBRARY_FORMS, WRITERS, read_data
from keyquorum.executor.writer import SCALARS, SENT_FILES
from keyquorum.jobs.outcomes.diagnosis import EGRESS_ADVICE, shows_blocked_connection
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, printable

SENT_CLASSES: Final[WeakSet[type]] = WeakSet()
"""The caller's classes that jobs have got with their code."""
_MAX_TRACEBACK: Final = 1 << 15
_MAX_BASES: Final = 16
_FRAME_WITHOUT_SOURCE: Final = re.compile(r'(?m)^([ |]*  )File "(.+)", line ([0-9]{1,9}), in .+\n(?!\1  )')


class _TrustingUnpickler(pickle.Unpickler):
    """For ``allow_pickle``."""

    def __init__(self, data: bytes | memoryview, buffers: Iterable[memoryview]) -> None:
        super().__init__(io.BytesIO(data), buffers=buffers)
        self._classes = Classes(CopyBudget(sys.maxsize), load=partial(read_value, allow_pickle=True))

    def persistent_load(self, saved: Any) -> Any:
        return LIBRARY_FORMS["array file"](*saved)

    def find_class(self, module: str, name: str) -> Any:
        if module in WRITERS and name in ("rebuild", "fill"):
            return self._classes.fill if name == "fill" else partial(_rebuild, self._classes)
        found = super().find_class(module, name)
        if not (module.startswith("cloudpickle") and name == "_class_setstate"):
            return found
        # An instance comes back with the job's copy of its class, which must not overwrite the caller's own.
        return lambda kind, state: kind if kind in SENT_CLASSES else found(kind, state)


def _rebuild(classes: Classes, form: str, *parts: object) -> object:
    return LIBRARY_FORMS[form](*parts) if form in LIBRARY_FORMS else classes.rebuild(form, *parts)


def read_value(data: bytes | memoryview, *, allow_pickle: bool = False, buffers: Iterable[memoryview] = ()) -> Any:
    """Raises :class:`RefusedError` (``UNSUPPORTED``) for more than data, and :class:`MalformedError`."""
    try:
        return _TrustingUnpickler(data, buffers).load() if allow_pickle else read_data(data, buffers)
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
        classes, arguments, text, *versions = exactly(tuple, read_value(data))
        known = [getattr(builtins, name, None) for name in list_of((str,), classes)]
        list_of(SCALARS, arguments)
        list_of((bytes,), versions)
        note = f"On the worker:\n{with_source_lines(printable(exactly(str, text)[-_MAX_TRACEBACK:]))}"
    except (KeyquorumError, TypeError, ValueError):
        return MalformedError(Reason.MALFORMED, "the function's exception cannot be read")
    candidates = chain(_readable(versions[:2], allow_pickle), _built_in(known[:_MAX_BASES], arguments))
    plain = (error for error in candidates if isinstance(error, Exception) and make_plain(error))
    error = next(plain, RuntimeError("the function was ended"))
    BaseException.add_note(error, note)
    if shows_blocked_connection(note):
        BaseException.add_note(error, EGRESS_ADVICE)
    return error


def _readable(versions: list[bytes], allow_pickle: bool) -> Iterator[object]:
    for version in versions:
        with suppress(KeyquorumError):
            yield read_value(version, allow_pickle=allow_pickle)


def _built_in(classes: list[object], arguments: Any) -> Iterator[Exception]:
    for kind in classes:
        # SystemExit and KeyboardInterrupt must not end the caller.
        if isinstance(kind, type) and issubclass(kind, Exception):
            with suppress(TypeError, ValueError):  # some classes need special arguments
                yield kind(*arguments)


def with_source_lines(traceback: str) -> str:
    """Adds the lines of the caller's own files and notebook cells, which the job has only as compiled code."""

    def add_line(frame: re.Match[str]) -> str:
        # The job must not be able to have any other file read into an error message.
        line = linecache.getline(frame[2], int(frame[3])).strip() if frame[2] in SENT_FILES else ""
        return f"{frame[0]}{frame[1]}  {line}\n" if line else frame[0]

    return _FRAME_WITHOUT_SOURCE.sub(add_line, traceback)
