"""Decodes text and TOML files that people edit, in UTF-8, UTF-16 or UTF-32. Signed bytes are never read this way."""

from __future__ import annotations

import codecs
import re
import tomllib
import unicodedata
from collections.abc import Callable
from typing import Final

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it starts with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (rb"(?:[^\0]\0){2}", "utf-16-le"),
    (rb"(?:\0[^\0]){2}", "utf-16-be"),
)
_LOOKALIKE: Final = "[\t\u00a0\u2000-\u200b\u2018-\u201f\u202f\u3000\ufeff]"


def evident_encoding(start: bytes) -> str | None:
    """The encoding that a file's first four bytes show: by a byte-order mark, or by the zero bytes of UTF-16."""
    return next((name for mark, name in _MARKS if re.match(mark, start)), None)


def decode_text(data: bytes, what: str) -> str:
    """Decodes UTF-8, UTF-16 or UTF-32. All lines then end with a line feed. Raises :class:`MalformedError`."""
    encoding = evident_encoding(data) or "utf-8"
    try:
        return re.sub(r"\r\n?", "\n", data.decode(encoding))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise MalformedError(
            Reason.MALFORMED,
            f"{what} has an unknown encoding",
            expected="UTF-8 or UTF-16",
            actual=f"other bytes in line {line}",
            next_step="Save the file as UTF-8.",
        ) from None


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
