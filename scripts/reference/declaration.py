"""Turns the settings that a class declares into rows, from which the JSON Schema and the manual's tables are made."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

from keyquorum_core.encoding import setting_fields
from keyquorum_core.encoding.record_fields import FieldKind
from keyquorum_core.encoding.setting_fields import Declared, ManualTable, Setting, declared
from scripts.reference.markdown import ROOT


@dataclass(frozen=True)
class Members:
    """Members with the same value, meaning and default: one row of a table."""

    names: Sequence[str]
    """``a.b`` is the member ``b`` of the table ``a``, and ``a[].b`` that of each item. The user chooses a ``NAME``."""
    words: str
    """The values that are allowed, for the table."""
    keywords: Mapping[str, Any]
    """The same as keywords of JSON Schema."""
    meaning: str
    """Markdown. Links are relative to docs/reference."""
    default: bool | int | str = "none"
    """A text describes the default to people. A number or truth value also enters the schema."""
    required: bool = False

    @property
    def default_words(self) -> str:
        if self.required:
            return "required"
        return str(self.default).lower() if isinstance(self.default, bool) else str(self.default)


@dataclass(frozen=True)
class File:
    name: str
    page: str
    """The page in docs/reference that shows the tables."""
    tables: Mapping[str, Sequence[Members]]
    """The page places each table by its name."""
    source: str
    """The module that a contributor must change instead of the page."""


def declared_file(name: str, page: str, *declarations: type, first_table: str = "members") -> File:
    """The file whose top level has the settings of these classes. Settings without a topic go to ``first_table``."""
    tables: dict[str, list[Members]] = {}
    for declaration in declarations:
        for topic, row in _rows(declaration, "", first_table):
            _add_row(tables.setdefault(topic, []), row)
    return File(name, page, tables, Path(inspect.getfile(declarations[0])).resolve().relative_to(ROOT).as_posix())


def with_sections(file: File, table: str, sections: Mapping[str, type]) -> File:
    """Adds a table for sections that the file's class does not name, because other modules bring them."""
    rows: list[Members] = []
    for name, declaration in sections.items():
        for _, row in _rows(declaration, f"{name}.", table):
            _add_row(rows, row)
    return replace(file, tables={**file.tables, table: rows})


def with_unset_as(file: File, words: str) -> File:
    """Describes the default of each setting that has none with these words."""
    tables = {
        name: [replace(row, default=words) if row.default == "none" else row for row in rows]
        for name, rows in file.tables.items()
    }
    return replace(file, tables=tables)


def _add_row(rows: list[Members], new: Members) -> None:
    """Settings that differ only in their names share a row."""
    for index, row in enumerate(rows):
        if replace(new, names=row.names) == row:
            rows[index] = replace(row, names=[*row.names, *new.names])
            return
    rows.append(new)


def _rows(declaration: type, prefix: str, outer_topic: str) -> Iterator[tuple[str, Members]]:
    """Each row with the name of its table. A nested table has a row of its own only if it has a docstring."""
    for setting in declared(declaration):
        kind, name = setting.kind, prefix + setting.key
        topic = next((mark.name for mark in setting.annotations if isinstance(mark, ManualTable)), outer_topic)
        docstring = _docstrings(declaration).get(setting.attribute)
        if kind.table is None:
            if docstring is None:
                raise SystemExit(f"the setting {declaration.__name__}.{setting.attribute} needs a docstring")
            yield topic, _row(name + kind.step, setting, docstring)
        elif kind.is_inline:
            yield from _rows(kind.table(), prefix, topic)
        else:
            if docstring is not None:
                yield topic, _row(name, setting, docstring)
            yield from _rows(kind.table(), f"{name}{kind.step}.", topic)


def _row(name: str, setting: Declared, docstring: str) -> Members:
    kind = _with_bounds(setting)
    sentences = " ".join(docstring.split()).replace("``", "`").removesuffix(".")
    meaning, _, default = sentences.removesuffix(". Required").partition(". Default: ")
    # A cell begins in lower case, unless its first word is an abbreviation.
    meaning = re.sub(r"^\[?[A-Z][a-z]*\b", lambda first: first[0].lower(), meaning)
    is_required = (setting.is_required and not name.endswith(".NAME")) or sentences.endswith(". Required")
    return Members([name], kind.words, kind.schema, meaning, default or _default(setting, kind), is_required)


def _with_bounds(setting: Declared) -> Setting:
    """An integer in a signed record has the bounds that the record checks."""
    for mark in setting.annotations:
        if isinstance(mark, FieldKind) and mark.bounds is not None:
            return setting_fields.integer(*mark.bounds)
    return setting.kind


def _default(setting: Declared, kind: Setting) -> bool | int | str:
    value = setting.default
    if isinstance(value, int):  # 0 stands for "not set" if the file cannot have it
        return value if value >= kind.schema.get("minimum", 0) else "none"
    if value and isinstance(value, str | Path):
        return f"`{value}`"
    if value and isinstance(value, tuple):
        return ", ".join(f"`{item}`" for item in value)
    return "none"


@cache
def _docstrings(declaration: type) -> dict[str, str]:
    """The docstrings of the attributes of a class and its base classes. Only the source has them."""
    docstrings = {}
    for owner in reversed(declaration.__mro__[:-1]):
        body = ast.parse(inspect.getsource(owner)).body[0].body  # type: ignore[attr-defined]
        for statement, following in pairwise(body):
            match statement, following:
                case ast.AnnAssign(target=ast.Name(id=attribute)), ast.Expr(value=ast.Constant(value=str(docstring))):
                    docstrings[attribute] = docstring
    return docstrings
