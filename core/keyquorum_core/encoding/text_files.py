"""Decodes text and TOML files that people edit. Signed bytes are never read this way."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Callable
from typing import Final

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

_LOOKALIKE: Final = "[\t\u00a0\u2000-\u200b\u2018-\u201f\u202f\u3000\ufeff]"


def decode_text(data: bytes, what: str) -> str:
    """Decodes UTF-8, with or without a byte-order mark. All lines then end with a line feed.

    Raises :class:`MalformedError` for any other encoding."""
    # UTF-16 without a byte-order mark can be valid UTF-8, with a zero byte beside each letter.
    if b"\0" in data:
        raise _not_utf8(what, "zero bytes, as in UTF-16")
    try:
        return re.sub(r"\r\n?", "\n", data.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise _not_utf8(what, f"other bytes in line {line}") from None


def _not_utf8(what: str, actual: str) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, f"{what} is not UTF-8 text", actual=actual, next_step="Save the file as UTF-8."
    )


def lookalike_advice(character: str) -> str:
    """Advice for a syntax error at a character that looks like a space or a quotation mark, but is neither."""
    if not re.fullmatch(_LOOKALIKE, character):
        return ""
    return f"Replace the {unicodedata.name(character, 'tab').lower()} with a plain space or quotation mark."


def parse_toml(data: bytes, what: str, parse_float: Callable[[str], object] = float) -> Fields:
    """The members of a TOML document. Raises :class:`MalformedError`. ``what`` names the document in errors."""
    text = decode_text(data, what)
    try:
        return Fields(tomllib.loads(text, parse_float=parse_float), what)
    except (ValueError, ArithmeticError, RecursionError) as error:
        advice = ""
        if place := re.search(r"\(at line (\d+), column (\d+)\)$", str(error)):
            line, column = text.split("\n")[int(place[1]) - 1], int(place[2])
            advice = lookalike_advice(line[column - 1 : column])
            if not advice and "\\" in line:
                advice = "Put a path with backslashes in single quotes."
        raise MalformedError(
            Reason.MALFORMED,
            f"{what} is not valid TOML",
            expected="TOML 1.0",
            actual=str(error)[:200],
            next_step=advice,
        ) from None
