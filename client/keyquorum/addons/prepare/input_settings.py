"""Reads a pipeline's section ``[input]``, which says how to read a table's file. Defines the normal form of text."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from typing import Annotated, Final

from keyquorum_core.encoding.setting_fields import TEXT, bad_setting, choice, read_table, texts
from keyquorum_core.encoding.strict_json import Fields

SEPARATORS: Final = (",", ";", "\t", "|")
SPACES: Final = "\0\t\n\v\f\r \x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000\ufeff" + "".join(
    map(chr, range(0x2000, 0x200C))
)
"""The characters that the normal form removes from both ends. Tokens depend on this list."""


def normal(text: str) -> str:
    """The normal form ``nfc-trim`` (docs/spec/provenance.md)."""
    spaced = re.sub("[\xa0\u202f]", " ", text.strip(SPACES))
    return unicodedata.normalize("NFC", re.sub(r"\r\n?", "\n", spaced))


def _encoding(fields: Fields, name: str) -> str:
    encoding = fields.text(name)
    try:
        "".encode(encoding)
    except (LookupError, ValueError):
        raise bad_setting(fields, name, "a name such as windows-1252 or shift_jis", encoding) from None
    return encoding


@dataclass(frozen=True, slots=True)
class InputSettings:
    """The settings in ``[input]``. An empty string means that the value must be clear from the file."""

    missing: Annotated[tuple[str, ...], texts(64)] = ()
    """Cells that count as empty, such as ``n/a`` or Excel's ``#N/A``."""
    normal_form: Annotated[str, choice("nfc-trim", "none")] = "nfc-trim"
    """``nfc-trim`` trims and composes text. ``none`` keeps it as it is."""
    encoding: Annotated[str, TEXT.read_by(_encoding)] = ""
    """Another code page, such as ``windows-1252``. Default: Unicode."""
    separator: Annotated[str, choice(*SEPARATORS)._replace(words="string")] = ""
    """A comma, a semicolon, a tab or a vertical bar. Default: recognised."""
    decimal: Annotated[str, choice(".", ",")] = ""
    """How to read ``1,234``. Default: recognised."""
    date_order: Annotated[str, choice("dmy", "mdy")] = ""
    """How to read ``01/02/2026``. Default: recognised."""
    sheet: Annotated[str, TEXT] = ""
    """The sheet of an Excel file. Default: the only one that fits."""
    last_row: Annotated[str, choice("data", "totals")] = ""
    """What a last row "Total" is. ``totals`` leaves it out."""
    blank_rows: Annotated[str, choice("skip", "keep")] = "skip"
    """What happens to empty rows."""

    @property
    def normalises(self) -> bool:
        return self.normal_form != "none"

    def form(self, text: str) -> str:
        """The text in the chosen normal form."""
        return normal(text) if self.normalises else text

    @staticmethod
    def read(fields: Fields) -> InputSettings:
        """Raises :class:`MalformedError`, which names the wrong member and its valid values."""
        return read_table(InputSettings, fields)
