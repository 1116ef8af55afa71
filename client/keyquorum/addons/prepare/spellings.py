"""Finds the value of a pipeline's list that a cell means, so that another spelling does not count as another value."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Mapping
from typing import Final

from keyquorum_core.encoding.names import normalise_text
from keyquorum_core.errors import Reason, RefusedError

_BETWEEN_LETTERS: Final = re.compile(r"(?<=[^\W\d])[\s.,'’_-]+(?=[^\W\d])")


class ListedValues[Meaning]:
    """The values that a pipeline lists for ``column``, each with its meaning."""

    def __init__(self, meanings: Mapping[str, Meaning], column: str) -> None:
        self._meanings = meanings
        self._column = column
        self._same = self._grouped(_spelling)
        self._similar = self._grouped(_skeleton)

    def _grouped(self, form: Callable[[str], str]) -> dict[str, list[str]]:
        groups: dict[str, list[str]] = {}
        for value in self._meanings:
            groups.setdefault(form(value), []).append(value)
        return groups

    def meaning(self, cell: str) -> Meaning | None:
        """None for a cell that is like no listed value. Raises :class:`RefusedError` if the cell is ambiguous."""
        if cell in self._meanings:
            return self._meanings[cell]
        same = self._same.get(_spelling(cell), [])
        if len({self._meanings[value] for value in same}) == 1:
            return self._meanings[same[0]]
        if similar := same or self._similar.get(_skeleton(cell)):
            # The cell is the owner's data, so only the pipeline's values are shown.
            raise RefusedError(
                Reason.MALFORMED,
                f"column {self._column!a} has a value that may be another spelling of {similar[0][:64]!a}",
                expected="a listed value, or one that differs from exactly one only in case, spaces or a final period",
                next_step="Correct the data, or list that spelling in the pipeline too.",
            )
        return None


def _spelling(text: str) -> str:
    """The text without letter case, surplus spaces and final punctuation. Punctuation alone stays as it is."""
    folded = normalise_text(text).casefold()
    return folded.rstrip(" .,;:!。") or folded


def _skeleton(text: str) -> str:
    """Also without accents and separators between letters, which can distinguish two words."""
    decomposed = unicodedata.normalize("NFKD", _spelling(text))
    return _BETWEEN_LETTERS.sub("", "".join(letter for letter in decomposed if not "\u0300" <= letter <= "\u036f"))
