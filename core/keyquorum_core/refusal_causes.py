"""Groups the refusals of several custodians by their cause, so that a person can read them at once.

A refusal is a text like ``REASON: message; expected …; got …``. Two refusals have the same cause if their reasons and
messages differ only in numbers and in the custodian's own name. This module works on texts, because an error's details
arrive as texts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

_ROOM: Final = 560  # characters for all causes together: with the rest of an error, half a screen
_MOST: Final = 4  # causes that get more than their reason code
_REFUSAL: Final = re.compile(r"[A-Z][A-Z_]+: ")
_VALUES: Final = re.compile(r"(?=; (?:expected|got) )")


def grouped(refusals: Mapping[str, str]) -> list[tuple[list[str], str]]:
    """The custodians of each cause, with one text for them. The texts are cut, so that together they stay short."""
    groups = _group(refusals, _cause)
    if len(groups) > _MOST:
        groups = _group(refusals, lambda name, text: _reason(text))
    largest = sorted(groups, key=len, reverse=True)[:_MOST]
    texts = [_text(names, refusals) if names in largest else _reason(refusals[names[0]]) for names in groups]
    for index, room in enumerate(_shares(texts, _ROOM)):
        if groups[index] in largest:
            # A long list of expected values must not push out the value that came.
            parts = _VALUES.split(texts[index], maxsplit=2)
            texts[index] = "".join(map(_cut, parts, _shares(parts, room)))
    return list(zip(groups, texts, strict=True))


def _shares(texts: list[str], room: int) -> list[int]:
    """How many characters each text may have. What a short one does not need goes to the longer ones."""
    shares = [0] * len(texts)
    for done, index in enumerate(sorted(range(len(texts)), key=lambda each: len(texts[each]))):
        shares[index] = min(len(texts[index]), room // (len(texts) - done))
        room -= shares[index]
    return shares


def _cut(text: str, room: int) -> str:
    return text if len(text) <= room else text[: max(0, room - 1)] + "…"


def by_custodian(refusals: Mapping[str, str]) -> str:
    """The refusals of several custodians in one line: ``ch-1, de-1 (cause); is-1 (another cause)``."""
    return "; ".join(f"{', '.join(names)} ({text})" for names, text in grouped(refusals))


def details_for_people(message: str, details: Mapping[str, str]) -> list[tuple[str, str]]:
    """An error's details as labels and texts. Refusals are grouped, and left out if ``message`` gives them already."""
    refusals = {name: text for name, text in details.items() if _REFUSAL.match(text) or text == "no answer"}
    untold = {
        name: refusals[name]
        for names in _group(refusals, _cause)
        if not any(_is_told(name, refusals[name], message) for name in names)
        for name in names
    }
    lines = [(", ".join(names), text) for names, text in grouped(untold)]
    labels: dict[tuple[str, str], list[str]] = {}
    for name, text in sorted(details.items()):
        if name not in refusals:
            # Equal sentences are about several custodians. Equal numbers or words are a coincidence.
            labels.setdefault((text, "" if " " in text else name), []).append(name)
    return lines + [
        (", ".join(names), text) for (text, _), names in labels.items() if text not in message or " " not in text
    ]


def _is_told(name: str, text: str, message: str) -> bool:
    if re.search(rf"{_word(name)}(, [\w.-]+)* \({re.escape(_reason(text))}", message):
        return True
    named = "every custodian" in message or re.search(_word(name), message) is not None
    said = _cause(name, text)
    return named and (said.partition(": ")[2] or said) in _cause(name, message)


def _group(refusals: Mapping[str, str], key: Callable[[str, str], str]) -> list[list[str]]:
    groups: dict[str, list[str]] = {}
    for name, text in sorted(refusals.items()):
        groups.setdefault(key(name, text), []).append(name)
    return list(groups.values())


def _text(names: list[str], refusals: Mapping[str, str]) -> str:
    """What the custodians of one cause say. If their values differ, it names the custodian whose values these are."""
    first = refusals[names[0]]
    if all(refusals[name] == first for name in names):
        return " ".join(first.split())
    texts = {_without_name(name, refusals[name]) for name in names}
    if len(texts) > 1:
        reason, colon, rest = first.partition(": ")
        return " ".join((f"{reason}, for example at {names[0]}: {rest}" if colon else first).split())
    return " ".join(texts.pop().split())


def _reason(text: str) -> str:
    return text.partition(": ")[0][:24]


def _cause(name: str, text: str) -> str:
    said = _without_name(name, _VALUES.split(text, maxsplit=1)[0])
    return re.sub(r"(\d+(\.\d+)? (s|min|h|d)\b ?)+|\d+", "#", said)


def _without_name(name: str, text: str) -> str:
    return re.sub(rf"(?:(?:the |this )?custodian )?{_word(name)}", "this custodian", text)


def _word(name: str) -> str:
    return rf"(?<![\w.-]){re.escape(name)}(?![\w-])"
