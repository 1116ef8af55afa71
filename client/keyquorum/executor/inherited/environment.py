"""Warns if a call reads one of the caller's environment variables.

They never travel by themselves, because they hold passphrases and tokens."""

from __future__ import annotations

import dis
import functools
import inspect
import logging
import os
from collections.abc import Collection, Mapping
from types import CodeType
from typing import Any, Final

_LOG = logging.getLogger("keyquorum")
_OF_EVERY_JOB: Final = ("HOME", "LANG", "PATH", "TMPDIR")
_LOOKUPS: Final = ("environ", "getenv")
_NEUTRAL: Final = ("PUSH_NULL", "EXTENDED_ARG")


@functools.lru_cache(maxsize=1024)
def names_read_by(code: CodeType) -> frozenset[str]:
    """The literal names in ``os.environ[…]``, ``os.environ.get(…)`` and ``os.getenv(…)``."""
    names = set()
    if any(lookup in code.co_names for lookup in _LOOKUPS):
        steps = [step for step in dis.get_instructions(code) if step.opname not in _NEUTRAL and step.argval != "get"]
        for lookup, name, use in zip(steps, steps[1:], steps[2:], strict=False):
            is_literal = name.opname == "LOAD_CONST" and isinstance(name.argval, str)
            if lookup.argval in _LOOKUPS and is_literal and use.opname != "STORE_SUBSCR":
                names.add(name.argval)
    return frozenset(names).union(*map(names_read_by, filter(inspect.iscode, code.co_consts)))


def warn_of_missing(names: Collection[str], options: Mapping[str, Any]) -> None:
    """``options`` are those of the job that runs code which reads ``names``."""
    for name in names:
        is_given = name in (options.get("env") or ()) or name in (options.get("secrets") or ())
        if name in os.environ and not is_given and name not in _OF_EVERY_JOB and not name.startswith("KEYQUORUM_"):
            _warn_once(name)


@functools.cache
def _warn_once(name: str) -> None:
    _LOG.warning(
        "warning: your code reads the environment variable %s, which is set here but does not travel to a job."
        " Name it in the option `env` or `secrets`",
        name,
    )
