"""Gives a job the caller's time zone, and fails a call whose code reads an environment variable that stayed at home.

Environment variables never travel by themselves, because they hold passphrases and tokens.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
import zoneinfo
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path, PurePath
from types import FrameType
from typing import Any, NamedTuple

from . import SettingError
from .module_variables import top_level

_LOOKUP_MODULES = ("os", "collections.abc", "_collections_abc", "posixpath")


class TimeZone(NamedTuple):
    name: str
    """A value for ``TZ``."""
    rules: bytes
    """The zone's file, because a job need not have it. It is empty if ``name`` states the rules."""


class CallerEnvironment(NamedTuple):
    at_home: dict[str, str | None]
    """The variables that stay at home. A value is given only if the files of ``modules`` contain it anyway."""
    time_zone: TimeZone | None
    packages: frozenset[str]
    """The names in ``modules``."""
    differing: frozenset[str] = frozenset()
    """The variables to which the job's options give another value than they have at home."""


_environment = CallerEnvironment({}, None, frozenset())
_part = 0
_missed: set[str] = set()
"""The variables that the caller's code has looked for in vain since the last check."""
read_differing: set[str] = set()
"""The variables that the caller's code has read, and that the job has with another value than the caller."""


def local_time_zone() -> TimeZone:
    name = os.environ.get("TZ", "/etc/localtime").removeprefix(":")
    if rules := _rules_of(name):
        return TimeZone(os.path.realpath(name).partition("/zoneinfo/")[2] if os.path.isabs(name) else name, rules)
    if "TZ" in os.environ:
        return TimeZone(name, b"")
    minutes = time.localtime().tm_gmtoff // 60
    return TimeZone(f"LOCAL{'-' if minutes > 0 else '+'}{abs(minutes) // 60}:{abs(minutes) % 60:02}", b"")


def _rules_of(name: str) -> bytes:
    for folder in zoneinfo.TZPATH or ("/",):
        with suppress(OSError):
            if (rules := Path(folder, name).read_bytes()).startswith(b"TZif"):
                return rules
    return b""


def take_over(
    part: int, load: Callable[[int], CallerEnvironment], has_travelled: Callable[[dict[str, Any]], bool]
) -> None:
    """``has_travelled`` says whether a function with these global variables has come with a call."""
    global _environment, _part
    if part == _part:
        return
    previous, _environment, _part = _environment, load(part), part
    for variables in (os.environ, os.environb):
        if type(variables) is os._Environ:
            variables.__class__ = _guarded(has_travelled)
    if _environment.time_zone is not None and _environment.time_zone != previous.time_zone:
        _set_time_zone(*_environment.time_zone)


def _set_time_zone(name: str, rules: bytes) -> None:
    if rules and rules != _rules_of(name):
        with tempfile.NamedTemporaryFile(prefix="time-zone-", delete=False) as file:
            file.write(rules)
        name = file.name
    os.environ["TZ"] = name
    time.tzset()


def _guarded(has_travelled: Callable[[dict[str, Any]], bool]) -> type:
    def is_own(frame: FrameType) -> bool:
        return top_level(frame.f_globals) in _environment.packages or has_travelled(frame.f_globals)

    def own_caller(frame: FrameType | None) -> FrameType | None:
        """The caller's code that has called this frame. A library's import reads variables for itself."""
        while frame is not None and not is_own(frame):
            frame = None if frame.f_code.co_name == "<module>" else frame.f_back
        return frame

    class Guarded(os._Environ):  # type: ignore[type-arg]
        def __getitem__(self, key: Any) -> Any:
            try:
                value = super().__getitem__(key)
            except KeyError as error:
                missing = error
            else:
                if (name := os.fsdecode(key)) in _environment.differing or name.startswith("KEYQUORUM_"):
                    reader, through = _reader(sys._getframe(1))
                    is_named = is_own(reader) and through.isdisjoint(("__iter__", "copy"))
                    if is_named or (name in _environment.differing and own_caller(reader)):
                        read_differing.add(name)
                return value
            if (name := os.fsdecode(key)) in _environment.at_home:
                reader, through = _reader(sys._getframe(1))
                # A library of settings looks up the name that the caller's code gives it.
                if (own := own_caller(reader)) and (own is reader or name in own.f_code.co_consts):
                    _note_missed(name, own, is_default="setdefault" in through)
            raise missing

        def __iter__(self) -> Iterator[Any]:
            """Most copies are for a child process, so only the names and prefixes in the reader's code count."""
            reader, _ = _reader(sys._getframe(1))
            if is_own(reader):
                texts = [constant for constant in reader.f_code.co_consts if type(constant) is str]
                prefixes = tuple(text for text in texts if text.endswith("_") and text.strip("_"))
                for name in _environment.at_home.keys() - set(map(os.fsdecode, super().__iter__())):
                    if name in texts or name.startswith(prefixes):
                        _note_missed(name, reader, is_default=False)
            yield from super().__iter__()

    return Guarded


def _note_missed(name: str, reader: FrameType, *, is_default: bool) -> None:
    _missed.add(name)
    # The code may be about to set the variable to the value that it has given it at home.
    if _environment.at_home[name] is None or not (is_default or reader.f_code.co_name == "<module>"):
        raise _missing(name)


def _reader(frame: FrameType) -> tuple[FrameType, set[str]]:
    """The code that has asked for a variable, and the standard library's functions through which it has done so."""
    through = set()
    while frame.f_back is not None and frame.f_globals.get("__name__") in _LOOKUP_MODULES:
        through.add(frame.f_code.co_name)
        frame = frame.f_back
    return frame, through


def is_path_of_job(value: object) -> bool:
    """Whether this path lies in a folder that only the job has, such as ``$KEYQUORUM_OUTPUT``."""
    if type(value) is not str and not issubclass(type(value), PurePath):
        return False
    folders = (os.environ.get(name, "") for name in tuple(read_differing) if name.startswith("KEYQUORUM_"))
    return any(folder.startswith("/") and f"{value}/".startswith(f"{folder}/") for folder in folders)


def require_none_missed() -> None:
    """Raises :class:`SettingError` even if the caller's code has caught the first one."""
    known = _environment.at_home
    missed = [name for name in _missed if known.get(name) is None or os.environ.get(name) != known[name]]
    _missed.clear()
    if missed:
        raise _missing(min(missed))


def _missing(name: str) -> SettingError:
    return SettingError(
        f"your code reads the environment variable {name}, which is set at home but not in the job. Name it in the"
        " option `env` or `secrets`, or in `per_machine` if the job should run without it"
    )
