"""Gives a job the caller's time zone, and fails a call whose code reads an environment variable that stayed at home.

Environment variables never travel by themselves, because they hold passphrases and tokens.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
import zoneinfo
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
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


_environment = CallerEnvironment({}, None, frozenset())
_part = 0
_missed: set[str] = set()
"""The variables that the caller's code has looked for in vain since the last check."""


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


def enter(part: int, load: Callable[[int], CallerEnvironment], has_travelled: Callable[[dict[str, Any]], bool]) -> None:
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
    class Guarded(os._Environ):  # type: ignore[type-arg]
        def __getitem__(self, key: Any) -> Any:
            try:
                return super().__getitem__(key)
            except KeyError as error:
                missing = error
            if (name := os.fsdecode(key)) in _environment.at_home:
                reader, is_default = _reader(sys._getframe(1))
                if top_level(reader.f_globals) in _environment.packages or has_travelled(reader.f_globals):
                    _missed.add(name)
                    # The code may be about to set the variable to the value that it has given it at home.
                    if _environment.at_home[name] is None or not (is_default or reader.f_code.co_name == "<module>"):
                        raise _missing(name)
            raise missing

    return Guarded


def _reader(frame: FrameType) -> tuple[FrameType, bool]:
    """The code that has asked for a variable, and whether it has done so with ``setdefault``."""
    is_default = False
    while frame.f_back is not None and frame.f_globals.get("__name__") in _LOOKUP_MODULES:
        is_default |= frame.f_code.co_name == "setdefault"
        frame = frame.f_back
    return frame, is_default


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
