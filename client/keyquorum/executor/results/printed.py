"""Shows what calls print, as plain text. Escape sequences from a job must not control the caller's terminal."""

from __future__ import annotations

import codecs
import re
import sys
import traceback
from contextlib import suppress
from types import MemberDescriptorType
from typing import Final

from keyquorum.cluster.arguments import wrong
from keyquorum_core.errors import printable

_COLOURS_AND_MOVES: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]|\r(?!\n)")
"""These control a terminal, or reorder its text. A stream can write a surrogate as any byte."""
_SHOWN_MEMBERS: Final = ("strerror", "msg", "text", "filename", "reason", "encoding")
"""Members of built-in exceptions that a traceback shows without quoting them."""


def shows_output(option: object) -> bool:
    """Without a choice, output appears in a terminal or a notebook, and stays out of pipes and log files."""
    if option is None:
        return "ipykernel" in sys.modules or bool(getattr(sys.stdout, "isatty", bool)())
    if not isinstance(option, bool):
        raise wrong("show_output", "True, False or None", option)
    return option


def make_plain(error: BaseException) -> bool:
    """Python prints an uncaught exception as it is. Returns whether its text is free of control characters now.

    The text can also come from a part that is no string, such as a path."""
    _remove_escapes(error)
    try:
        return not _CONTROLS.search(f"{error}{''.join(traceback.format_exception(error))}")
    except Exception:  # the job has chosen the attributes that its class formats
        return False


def _remove_escapes(error: BaseException) -> None:
    errors, seen = [error], set()
    while errors:
        if id(error := errors.pop()) in seen:
            continue
        seen.add(id(error))
        arguments = vars(BaseException)["args"]
        attributes = vars(BaseException)["__dict__"].__get__(error)
        arguments.__set__(error, tuple(map(_without_escapes, arguments.__get__(error))))
        attributes.update({name: _without_escapes(value) for name, value in attributes.items()})
        if type(notes := attributes.get("__notes__")) is list:
            notes[:] = map(_without_escapes, notes)
        for base in type(error).__mro__:
            for member in map(vars(base).get, _SHOWN_MEMBERS):
                with suppress(AttributeError):  # a slot has no value
                    if type(member) is MemberDescriptorType and type(text := member.__get__(error)) is str:
                        member.__set__(error, _without_escapes(text))
        parts = [*arguments.__get__(error), *attributes.values()]
        if issubclass(type(error), BaseExceptionGroup):
            parts += vars(BaseExceptionGroup)["exceptions"].__get__(error)
        errors += [part for part in parts if issubclass(type(part), BaseException)]


def _without_escapes(value: object) -> object:
    if type(value) is not str:
        return value
    return _CONTROLS.sub("\N{REPLACEMENT CHARACTER}", _COLOURS_AND_MOVES.sub("", value))


class Printer:
    """Writes one job's output to this process's streams."""

    def __init__(self) -> None:
        self._decoders = [codecs.getincrementaldecoder("utf-8")("replace") for _ in range(2)]

    def show(self, data: bytes, *, is_error: bool = False) -> None:
        text = _COLOURS_AND_MOVES.sub("", self._decoders[is_error].decode(data))
        plain = "\r".join(map(printable, text.split("\r")))  # progress bars return to the start of their line
        stream = sys.stderr if is_error else sys.stdout
        with suppress(OSError, ValueError, AttributeError):  # a closed stream must not fail a call
            encoding = getattr(stream, "encoding", None) or "utf-8"
            stream.write(plain.encode(encoding, "replace").decode(encoding))
            stream.flush()
