"""Reads a pipeline's section ``[input]``, which says how to read a table's file. Defines the normal form of text."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from typing import Final

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

SEPARATORS: Final = (",", ";", "\t", "|")
SPACES: Final = "\0\t\n\v\f\r \x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000\ufeff" + "".join(
    map(chr, range(0x2000, 0x200C))
)
"""The characters that the normal form removes from both ends. Tokens depend on this list."""
_CHOICES: Final = {
    "normal_form": ("nfc-trim", "none"),
    "separator": SEPARATORS,
    "decimal": (".", ","),
    "date_order": ("dmy", "mdy"),
    "last_row": ("data", "totals"),
    "blank_rows": ("skip", "keep"),
}


def normal(text: str) -> str:
    """The normal form ``nfc-trim`` (docs/spec/provenance.md)."""
    spaced = re.sub("[\xa0\u202f]", " ", text.strip(SPACES))
    return unicodedata.normalize("NFC", re.sub(r"\r\n?", "\n", spaced))


@dataclass(frozen=True, slots=True)
class InputSettings:
    """The members of ``[input]``. An empty text means that the value must be clear from the file."""

    missing: tuple[str, ...] = ()
    normal_form: str = "nfc-trim"
    encoding: str = ""
    separator: str = ""
    decimal: str = ""
    date_order: str = ""
    sheet: str = ""
    last_row: str = ""
    blank_rows: str = "skip"

    @property
    def normalises(self) -> bool:
        return self.normal_form != "none"

    def form(self, text: str) -> str:
        """The text in the chosen normal form."""
        return normal(text) if self.normalises else text

    @staticmethod
    def read(fields: Fields) -> InputSettings:
        """Raises :class:`MalformedError`, which names the wrong member and its valid values."""
        given = {name: fields.text(name) for name in ("encoding", "sheet") if name in fields}
        for name, choices in _CHOICES.items():
            if name in fields:
                value = fields.raw(name)
                if value not in choices:
                    raise _bad(name, " or ".join(map(ascii, choices)), value)
                given[name] = str(value)
        try:
            "".encode(given.get("encoding", "utf-8"))
        except (LookupError, ValueError):
            raise _bad("encoding", "a name such as windows-1252 or shift_jis", given["encoding"]) from None
        missing = fields.texts("missing", max_items=64) if "missing" in fields else ()
        fields.done()
        return InputSettings(missing, **given)


def _bad(name: str, expected: str, value: object) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, f"pipeline.input: bad field {name!r}", expected=expected, actual=ascii(value)[:40]
    )
