"""The patterns of all names in signed documents, such as custodian ids and key ids.

Names are lower-case ASCII. So no two names look the same, JSON does not escape them, and they can be used in file
names, SPIFFE ids and metrics.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import Final

from keyquorum_core.errors import MalformedError, Reason

CLUSTER: Final = re.compile(r"[a-z0-9](?:[a-z0-9.-]{0,62}[a-z0-9])?", re.ASCII)
CUSTODIAN_ID: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?", re.ASCII)
KEY_ID: Final = re.compile(r"[a-z0-9](?:[a-z0-9._-]{0,62}[a-z0-9])?", re.ASCII)
JOB_ID: Final = re.compile(r"[a-z2-7]{26}", re.ASCII)
PRINCIPAL: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,62}[a-z0-9])?", re.ASCII)
"""Names of owners, operators and committees."""
SHA256_HEX: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
_NAME: Final = "up to {} lower-case letters, digits and {}, with a letter or digit at both ends"
_IN_WORDS: Final = {
    CLUSTER.pattern: _NAME.format(64, "the characters . and -"),
    CUSTODIAN_ID.pattern: _NAME.format(32, "hyphens"),
    KEY_ID.pattern: _NAME.format(64, "the characters . _ and -"),
    JOB_ID.pattern: "26 lower-case letters and digits from 2 to 7",
    PRINCIPAL.pattern: _NAME.format(64, "hyphens"),
    SHA256_HEX.pattern: "64 hexadecimal digits in lower case",
}

MAX_EPOCHS: Final = 100_000
"""The maximum number of epochs in a list of all keys. Destroyed epochs count too."""
MAX_INTEGER: Final = 2**53 - 1
"""The largest integer that every JSON parser reads exactly (RFC 8785 §3.2.2.3)."""

_UNPRINTABLE: Final = re.compile(
    r"[\x00-\x1f\x7f-\xa0\xad\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u1680\u180e\u2000-\u200f\u2028-\u202f"
    r"\u205f-\u206f\u3000\ud800-\uf8ff\ufdd0-\ufdef\ufeff\ufff0-\ufffb\ufffe\uffff\U000110bd\U000110cd"
    r"\U00013430-\U0001343f\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e00ff\U000f0000-\U0010ffff]"
)


def is_printable(text: str) -> bool:
    """For texts that another machine reads. ``str.isprintable`` depends on Python's version of Unicode."""
    return _UNPRINTABLE.search(text) is None


def normalise_text(text: str) -> str:
    """Removes what copying from a document adds: invisible characters, typographic dashes, wide forms and spaces."""
    composed = unicodedata.normalize("NFKC", text).replace("\N{MINUS SIGN}", "-")
    categorised = ((character, unicodedata.category(character)) for character in composed)
    visible = ("-" if category == "Pd" else character for character, category in categorised if category != "Cf")
    return " ".join("".join(visible).split())


def normalise_name(text: str) -> str:
    """The name or id that a person means by this text. Names and ids have no upper case, so there is only one."""
    return normalise_text(text).lower()


def is_pattern(text: str) -> bool:
    """Whether a person has probably meant the text as a wildcard or a regular expression."""
    return any(character in text for character in "*?") or text.startswith("^") or text.endswith("$")


def refuse_patterns(entries: Iterable[str], what: str) -> None:
    """For a list whose entries are compared exactly. Raises :class:`MalformedError`."""
    for entry in filter(is_pattern, entries):
        raise MalformedError(
            Reason.MALFORMED,
            f"{entry[:64]!a} in {what} can never match: entries are compared exactly, and are no patterns",
            next_step="List each name in full.",
        )


def describe(pattern: re.Pattern[str]) -> str:
    """Return what a pattern accepts, in words if it is one of this module's."""
    return _IN_WORDS.get(pattern.pattern, pattern.pattern)


def check(pattern: re.Pattern[str], value: str, what: str) -> None:
    """Raise :class:`MalformedError` unless the whole ``value`` matches ``pattern``. ``what`` names it in the error."""
    if not pattern.fullmatch(value):
        raise MalformedError(Reason.MALFORMED, f"bad {what}", expected=describe(pattern), actual=ascii(value[:80]))


def read_aloud(fingerprint: str) -> str:
    """Write a fingerprint in groups of four characters, so that people can read it aloud and compare it."""
    return " ".join(fingerprint[start : start + 4] for start in range(0, len(fingerprint), 4))


def within(value: int, what: str, minimum: int = 0, maximum: int = MAX_INTEGER) -> None:
    """Raise :class:`MalformedError` unless ``minimum`` ≤ ``value`` ≤ ``maximum``."""
    if not minimum <= value <= maximum:
        raise MalformedError(Reason.MALFORMED, f"bad {what}", expected=f"{minimum}…{maximum}", actual=value)
