"""Wraps text at words for a terminal, so that no word or digest is split and commands can still be copied."""

from __future__ import annotations

import os
import re
import sys
from typing import Final, TextIO

_WORD: Final = re.compile(r"\s*(?:\S*`[^`]{1,60}`\S*|\S+)")
"""A word with the spaces before it. A short command in backticks counts as one word."""
_ARGUMENT: Final = re.compile(r"""\s*(?:'[^']*'|"[^"]*"|\S)+""")
_COMMAND: Final = re.compile(r"(?:^ *|: +)(keyquorum[a-z-]* [^`,;(]*[^`,;(.])$")
"""A command that is a whole line, or that follows a colon and ends the line."""
_TO_COPY: Final = re.compile(r"^ *export |(?:^ +|: )(?:[a-z]+ ){15}[a-z]+$")
"""A shell's assignment or a fingerprint phrase. A line break would spoil a copy of either."""
_CONTINUATION: Final = " \\"


def columns_of(stream: TextIO) -> int:
    """Returns the width of the stream's terminal, or 0 for a pipe or a file."""
    try:
        return os.get_terminal_size(stream.fileno()).columns
    except (AttributeError, OSError, ValueError):
        return 0


def echo(text: object = "", *, err: bool = False) -> None:
    """Prints text for people to standard output or standard error. Only a terminal gets it wrapped."""
    stream = sys.stderr if err else sys.stdout
    print(wrapped_to(str(text), columns_of(stream)), file=stream, flush=True)


def wrapped_to(text: str, columns: int) -> str:
    """Wraps each line that is wider than ``columns``. A width of 0 has no limit."""
    if not columns:
        return text
    return "\n".join(row for line in text.split("\n") for row in _rows(line, columns))


def _rows(line: str, columns: int) -> list[str]:
    if len(line) <= columns or _TO_COPY.search(line):
        return [line]
    indent = line[: len(line) - len(line.lstrip(" "))]
    hanging = f"{indent}  " if indent else ""
    command = _COMMAND.search(line)
    if command is None:
        return _fill(_WORD.findall(line), hanging, columns)
    prose = _fill(_WORD.findall(line[: command.start(1)]), hanging, columns)
    if prose:
        indent += "  "
    *continued, last = _fill(_ARGUMENT.findall(indent + command[1]), f"{indent}  ", columns - len(_CONTINUATION))
    return [*prose, *(row + _CONTINUATION for row in continued), last]


def _fill(words: list[str], hanging: str, columns: int) -> list[str]:
    rows = words[:1]
    for word in words[1:]:
        if len(rows[-1]) + len(word) <= columns:
            rows[-1] += word
        else:
            rows.append(hanging + word.lstrip())
    return rows
