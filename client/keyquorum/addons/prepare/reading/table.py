"""The types that the readers of all formats share: the requested columns, an open table, and errors."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import pyarrow as pa

from keyquorum.addons.prepare.input_settings import InputSettings, normal
from keyquorum_core.errors import MalformedError, Reason, RefusedError


def refusal(problem: str, advice: str) -> MalformedError:
    """An error about a file's content. Cells can be personal data, so ``problem`` names only their place."""
    return MalformedError(Reason.MALFORMED, problem, next_step=advice)


def folded(name: str) -> str:
    """A name without the differences that people do not see or mean: letter case, spaces, forms of letters."""
    return " ".join(unicodedata.normalize("NFKC", normal(name)).casefold().split())


@dataclass(frozen=True)
class ColumnRequest:
    """The columns that a caller wants.

    A file must have exactly the ``declared`` columns, of which ``read`` are read. If ``read`` is ``None``, it may have
    others too, and all are read. ``types`` apply to cells that are text. A file need not have the columns that
    come from ``elsewhere``.
    """

    declared: frozenset[str]
    read: tuple[str, ...] | None = None
    types: Mapping[str, str] = field(default_factory=dict)
    settings: InputSettings = field(default_factory=InputSettings)
    elsewhere: tuple[str, ...] = ()

    @cached_property
    def _spellings(self) -> dict[str, str]:
        names = [folded(name) for name in self.declared]
        return {short: name for short, name in zip(names, self.declared, strict=True) if names.count(short) == 1}

    def name(self, found: str) -> str:
        """The declared spelling of a column's name, if it has one."""
        return found if found in self.declared else self._spellings.get(folded(found), found)

    def matches(self, names: Iterable[str]) -> int:
        """The number of declared columns among ``names``."""
        return len(self.declared & set(map(self.name, {*names, *self.elsewhere})))

    def choose(self, found: Sequence[str]) -> dict[str, str]:
        """Maps each column to read to its name in the file. Raises an error unless the file has the right columns."""
        exact = set(found) & self.declared
        names = {each if self.name(each) in exact else self.name(each): each for each in found}
        missing = sorted(self.declared - {*names, *self.elsewhere})
        unknown = [] if self.read is None else sorted({*names, *self.elsewhere} - self.declared)
        if missing and self.declared.isdisjoint(names):  # the "names" may be a row of personal data
            unknown = []
        if missing or unknown:
            raise RefusedError(
                Reason.MALFORMED,
                "the input does not have the declared columns",
                expected=f"columns {', '.join(map(ascii, missing))[:160]}"
                if missing
                else "a declaration of each column",
                actual=f"not declared: {', '.join(map(ascii, unknown))[:160]}" if unknown else "no header with them",
                next_step='Declare every column. Use do = "drop" for those that must not be released.'
                if unknown
                else "",
                details={"missing": ", ".join(missing)[:400], "undeclared": ", ".join(unknown)[:400]},
            )
        if len(names) != len(found):
            raise refusal("two columns have the same name", "Rename one of them.")
        return names if self.read is None else {name: names[name] for name in self.read if name in names}


@dataclass(frozen=True)
class Table:
    """An open file. ``rows`` is 0 if their number is not known yet. Batches can have dictionaries in place of text."""

    schema: Any
    batches: Iterator[Any]
    rows: int = 0


def batch_of(columns: Mapping[str, Any], rows: int) -> Any:
    """A record batch. It keeps its number of rows even without columns, which is all that a count needs."""
    return pa.record_batch(dict(columns)) if columns else pa.record_batch({"": pa.nulls(rows)}).select([])
