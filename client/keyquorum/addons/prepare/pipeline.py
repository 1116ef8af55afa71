"""Reads a pipeline: a TOML file that says what happens to each column, or which aggregates to compute
(docs/reference/pipeline.md).

A pipeline writes rows or aggregates, never both. It must declare every column of the input, even those that it drops,
so that no column is released by mistake. Unknown members and wrong values are refused, with their place in the file. A
pipeline's digest is the SHA-256 of its file.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal, InvalidOperation
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Final, TypeAlias

from keyquorum.addons.prepare.input_settings import InputSettings
from keyquorum_core.encoding.names import KEY_ID
from keyquorum_core.encoding.setting_fields import (
    BOOLEAN,
    INTEGER,
    NUMBER,
    NUMBERS,
    TABLE,
    TEXT,
    ManualTable,
    SettingsTable,
    by_name,
    choice,
    hex_bytes,
    integer,
    items,
    matching,
    read_table,
    table,
    tables,
    take_given,
    take_required,
    text,
    texts,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.disk.files import read_bytes

MAX_PIPELINE: Final = 1 << 20
MAX_COLUMNS: Final = 1024
MICRO: Final = 1_000_000
CSV_TYPES: Final = ("string", "int64", "float64", "bool", "date", "timestamp")
UNITS: Final = ("year", "quarter", "month", "week", "day", "hour")
_LARGEST: Final = 2**62
_PROJECTION_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,63}", re.ASCII)
_WAYS_TO_GENERALISE: Final = ("bins", "date", "prefix", "categories")
_NEEDED_BY_AGGREGATES: Final = {
    "count": (),
    "sum": ("column", "bounds"),
    "mean": ("column", "bounds"),
    "histogram": ("column", "edges"),
}
AGGREGATES: Final = tuple(_NEEDED_BY_AGGREGATES)


@dataclass(frozen=True, slots=True)
class Keep:
    """Keeps the column unchanged."""


@dataclass(frozen=True, slots=True)
class Drop:
    """Drops the column. It is not even read."""


@dataclass(frozen=True, slots=True)
class Tokenize:
    """Replaces each value with 32 hex digits. Equal values in the same ``domain`` get the same token."""

    domain: str


@dataclass(frozen=True, slots=True)
class Generalise:
    """Replaces values with less precise ones, by exactly one of these members:

    - ``bins``: ascending edges, for numbers
    - ``date``: the unit to round down to
    - ``prefix``: how many characters to keep
    - ``categories``: the category of each value. Other values become ``other``; if it is ``None``, they are refused.
    """

    bins: tuple[float, ...] = ()
    date: str = ""
    prefix: int = 0
    categories: Mapping[str, str] | None = None
    other: str | None = None


@dataclass(frozen=True, slots=True)
class Mask:
    """Replaces all characters except the ``first`` and ``last`` ones with ``character``.

    Replaces all characters of a value that is too short to hide any.
    """

    first: int
    last: int
    character: str


Column: TypeAlias = Keep | Drop | Tokenize | Generalise | Mask


@dataclass(frozen=True, slots=True)
class Projection:
    """A random projection of numeric ``columns`` to the new columns ``NAME_0 … NAME_(dimensions-1)``."""

    name: Annotated[str, matching(_PROJECTION_NAME, "projection name")]
    """The new columns are ``NAME_0``, ``NAME_1`` and so on."""
    columns: Annotated[tuple[str, ...], texts(MAX_COLUMNS, min_items=1, max_length=128)]
    """The numeric columns that it replaces."""
    dimensions: Annotated[int, integer(1, 512)]
    """The number of new columns."""
    missing: Annotated[float | None, NUMBER.if_absent(None)]
    """Stands for null, NaN and infinity. Default: they are refused."""

    def names(self) -> tuple[str, ...]:
        return tuple(f"{self.name}_{number}" for number in range(self.dimensions))


@dataclass(frozen=True, slots=True)
class Aggregate:
    """One differentially private aggregate. It protects each single row.

    For sums, values are rounded to multiples of ``step``. ``missing`` is as in :class:`Projection`, and within
    ``bounds``.
    """

    name: str
    what: str
    column: str
    epsilon_micro: int
    bounds: tuple[Decimal, Decimal] | None = None
    step: Decimal = Decimal(1)
    edges: tuple[float, ...] = ()
    group_by: str = ""
    groups: tuple[str, ...] = ()
    missing: Decimal | None = None


@dataclass(frozen=True, slots=True)
class PipelineKeySettings:
    """The table ``[keys]``: the key for tokens and projections."""

    key: Annotated[str, matching(KEY_ID, "key id")]
    """The cluster's key, for tokens and projections."""
    classification: Annotated[str, text(32)]
    """The kind of data, for the custodians' policies."""
    export_control: Annotated[str, text(allow_empty=True)] = ""
    """Its export control class."""
    epoch: Annotated[int | None, INTEGER] = None
    """Another epoch gives other tokens. Default: the active one, unless this machine has used another."""
    key_check: Annotated[str, hex_bytes(16).then(bytes.hex)] = ""
    """Finds the same key with fewer custodians."""


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A valid pipeline. ``sha256`` is the digest of its file, in hex."""

    name: str
    sha256: str
    dataset: str
    columns: Mapping[str, Column]
    types: Mapping[str, str]
    projections: tuple[Projection, ...]
    aggregates: tuple[Aggregate, ...]
    keys: PipelineKeySettings | None
    input: InputSettings
    allow_formulas: bool

    @property
    def epsilon_micro(self) -> int:
        """The privacy budget that one run spends, in millionths: the sum of all aggregates (basic composition)."""
        return sum(each.epsilon_micro for each in self.aggregates)

    @property
    def tokenizes(self) -> bool:
        """Whether a column is replaced by tokens."""
        return any(isinstance(each, Tokenize) for each in self.columns.values())

    @property
    def needs_key(self) -> bool:
        """Whether a run needs a key from the custodians, for tokens or projections."""
        return self.tokenizes or bool(self.projections)

    def declared(self) -> frozenset[str]:
        """All columns that the input must have."""
        return frozenset(self.columns) | {name for each in self.projections for name in each.columns} | self.measured()

    def measured(self) -> frozenset[str]:
        """The columns that aggregates read."""
        return frozenset(name for each in self.aggregates for name in (each.column, each.group_by) if name)

    def read(self) -> tuple[str, ...]:
        """The columns that are read, in the order of their declaration."""
        kept = [name for name, what in self.columns.items() if not isinstance(what, Drop)]
        more = [name for each in self.projections for name in each.columns] + sorted(self.measured())
        return tuple(dict.fromkeys(kept + more))


def load_pipeline(path: Path) -> Pipeline:
    """Read a pipeline file. Raises :class:`MalformedError` if it is invalid, and ``NOT_FOUND`` if it does not exist."""
    return parse_pipeline(read_bytes(path, "pipeline", MAX_PIPELINE))


def _bad(what: str, expected: str, actual: object = None) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"pipeline: {what}", expected=expected, actual=actual)


def parse_pipeline(data: bytes) -> Pipeline:
    """Parse a pipeline. Raises :class:`MalformedError`, which names the invalid field and the expected value."""
    if len(data) > MAX_PIPELINE:
        raise MalformedError(
            Reason.TOO_LARGE, "the pipeline is too large", expected=f"at most {MAX_PIPELINE} bytes", actual=len(data)
        )
    file = read_table(PipelineFile, parse_toml(data, "pipeline", Decimal))
    pipeline = Pipeline(
        name=file.name,
        sha256=hashlib.sha256(data).hexdigest(),
        dataset=file.dataset,
        columns={name: _column(fields, name, file.input) for name, fields in file.columns},
        types=dict(file.types),
        projections=tuple(map(_projection, file.project)),
        aggregates=tuple(_aggregate(fields, file.input) for fields in file.aggregate),
        keys=file.keys,
        input=file.input,
        allow_formulas=file.allow_formulas,
    )
    _check_whole(pipeline)
    return pipeline


def _check_whole(pipeline: Pipeline) -> None:
    rows = bool(pipeline.projections) or any(not isinstance(each, Drop) for each in pipeline.columns.values())
    if rows == bool(pipeline.aggregates):
        raise _bad(
            "it must write either rows or aggregates",
            "columns to keep, or [[aggregate]] with all other columns dropped",
        )
    if len(pipeline.declared()) > MAX_COLUMNS:
        raise _bad("too many columns", f"at most {MAX_COLUMNS}", len(pipeline.declared()))
    projected = [name for each in pipeline.projections for name in each.columns]
    used = [*pipeline.columns, *projected] if pipeline.projections else [*pipeline.columns, *pipeline.measured()]
    twice = {name for name in used if used.count(name) > 1}
    if twice:
        raise _bad("a column is declared twice", "one declaration each", ascii(min(twice)))
    out = [name for name, what in pipeline.columns.items() if not isinstance(what, Drop)]
    out += [name for each in pipeline.projections for name in each.names()]
    if len(set(out)) != len(out):
        raise _bad("two columns of the output have the same name", "different names", "a projection's name")
    names = [each.name for each in pipeline.aggregates]
    if len(set(names)) != len(names):
        raise _bad("two aggregates have the same name", "different names")
    if pipeline.needs_key and pipeline.keys is None:
        raise _bad("tokens and projections need a key", "[keys] with key and classification", "nothing")
    if pipeline.keys is not None and not pipeline.needs_key:
        raise _bad("[keys] is not used", "a column to tokenize, or [[project]]", "neither")
    if pipeline.aggregates and not pipeline.dataset:
        raise _bad("aggregates need a data set, whose privacy budget they spend", "dataset = its id", "nothing")
    for name in pipeline.types:
        if name not in pipeline.declared():
            raise _bad("a type for a column that is not declared", "a declared column", ascii(name[:40]))


# -- parts -------------------------------------------------------------------------------------------------------------


def _tables(fields: Fields, name: str) -> list[tuple[str, Fields]]:
    columns = fields.object(name)
    return [(_check_name(column), columns.object(column)) for column in columns.names()]


def _items(fields: Fields, name: str) -> list[Fields]:
    return [Fields(item, name) for item in fields.list(name, max_items=256)]


def _check_name(name: str) -> str:
    if not 0 < len(name) <= 128 or not name.isprintable():
        raise _bad("bad column name", "1…128 printable characters", ascii(name[:40]))
    return name


def _types(fields: Fields, key: str) -> dict[str, str]:
    types = fields.object(key)
    out = {}
    for name in types.names():
        out[name] = types.text(name)
        if out[name] not in CSV_TYPES:
            raise _bad(f"unknown type of column {name[:40]!a}", ", ".join(CSV_TYPES), ascii(out[name][:40]))
    return out


class _ColumnTable(SettingsTable):
    """``do`` decides which of the other settings a column can have."""

    do: Annotated[str, choice("keep", "drop", "tokenize", "generalise", "mask").read_by(text(32).read)]
    """What happens to the column. ``generalise`` needs one of ``bins``, ``date``, ``prefix`` and ``categories``."""
    domain: Annotated[str, text(64)] = ""
    """``tokenize``: equal values get equal tokens in all columns of one domain. Default: the column's name."""
    bins: Annotated[Sequence[object], items(NUMBERS, 4096, min_items=1)] = ()
    """``generalise``: ascending edges."""
    date: Annotated[str, choice(*UNITS).read_by(Fields.text)] = ""
    """``generalise``: rounds down to this unit."""
    prefix: Annotated[int, integer(1, 1024)] = 0
    """``generalise``: keeps so many characters."""
    categories: Annotated[Fields | None, TABLE] = None
    """``generalise``: the category of each value."""
    other: Annotated[str | None, text(allow_empty=True)] = None
    """The category of all other values. Default: they are refused."""
    keep_first: Annotated[int, integer(0, 1024)] = 0
    """``mask``: so many characters stay."""
    keep_last: Annotated[int, integer(0, 1024)] = 0
    """``mask``: so many characters stay."""
    character: Annotated[str, TEXT] = "*"
    """``mask``: replaces the others."""

    @classmethod
    def take(cls, fields: Fields, *keys: str) -> _ColumnTable:
        return cls(**take_given(cls, fields, only=keys))


class _AggregateTable(SettingsTable):
    """``what`` decides which of the other settings an aggregate can have."""

    name: Annotated[str, text(64)]
    """Its name in the output."""
    what: Annotated[str, choice(*AGGREGATES).read_by(text(32).read)]
    """Its kind."""
    epsilon: Annotated[object, NUMBER]
    """Its cost: up to 1000, with at most six decimals."""
    column: Annotated[str, text(128).then(_check_name)] = ""
    """The column. Every kind except ``count`` needs one."""
    bounds: Annotated[Sequence[object], items(NUMBERS, 2, min_items=2)] = ()
    """``sum`` and ``mean`` need both. A value beyond them counts as the bound."""
    step: Annotated[object, NUMBER] = 1
    """Sums are counted in whole steps, such as 0.01 for cents."""
    edges: Annotated[Sequence[object], items(NUMBERS, 4096, min_items=1)] = ()
    """``histogram`` needs two or more, in ascending order."""
    missing: Annotated[object, NUMBER] = None
    """Stands for null, NaN and infinity. Default: they are refused."""
    group_by: Annotated[str, text(128).then(_check_name)] = ""
    """A column whose groups each get the aggregate."""
    groups: Annotated[tuple[str, ...], texts(4096, min_items=1)] = ()
    """These groups. You declare them, so that their presence reveals nothing."""


class PipelineFile(SettingsTable):
    """The top level of a pipeline's file."""

    input: Annotated[InputSettings, table(InputSettings), ManualTable("input")] = InputSettings()
    types: Annotated[Mapping[str, str], by_name(choice(*CSV_TYPES), _types), ManualTable("input")] = {}
    """The type of a column of CSV, Excel or JSON Lines. Default: ``string``."""
    name: Annotated[str, matching(KEY_ID, "pipeline name")]
    """The pipeline's name. It also names the key of its tokens."""
    allow_formulas: Annotated[bool, BOOLEAN] = False
    """``true`` lets a CSV output have cells that a spreadsheet would run as formulas."""
    keys: Annotated[PipelineKeySettings | None, table(PipelineKeySettings)] = None
    columns: Annotated[Sequence[tuple[str, Fields]], by_name(table(_ColumnTable), _tables)] = ()
    project: Annotated[Sequence[Fields], tables(lambda: Projection).read_by(_items)] = ()
    dataset: Annotated[str, matching(KEY_ID, "data set id"), ManualTable("aggregates")] = ""
    """Whose privacy budget the aggregates spend. They need this field."""
    aggregate: Annotated[
        Sequence[Fields], tables(lambda: _AggregateTable).read_by(_items), ManualTable("aggregates")
    ] = ()


def _column(fields: Fields, name: str, settings: InputSettings) -> Column:
    what = take_required(_ColumnTable, fields)["do"]
    out: Column
    if what == "keep":
        out = Keep()
    elif what == "drop":
        out = Drop()
    elif what == "tokenize":
        out = Tokenize(_ColumnTable.take(fields, "domain").domain or name)
    elif what == "generalise":
        out = _generalise(fields, name, settings)
    elif what == "mask":
        out = _mask(fields, name)
    else:
        raise _bad(f"columns.{name[:40]!a}: unknown 'do'", "keep, drop, tokenize, generalise or mask", ascii(what))
    fields.done()
    return out


def _generalise(fields: Fields, name: str, settings: InputSettings) -> Generalise:
    given = [way for way in _WAYS_TO_GENERALISE if way in fields]
    where = f"columns.{name[:40]!a}"
    if len(given) != 1:
        raise _bad(
            f"{where}: it must say how to generalise",
            "one of bins, date, prefix, categories",
            ", ".join(given) or "none",
        )
    column = _ColumnTable.take(fields, *given)
    if column.bins:
        return Generalise(bins=_edges(column.bins, "bins", where))
    if column.date:
        if column.date not in UNITS:
            raise _bad(f"{where}: unknown date unit", ", ".join(UNITS), ascii(column.date[:40]))
        return Generalise(date=column.date)
    if column.categories is None:
        return Generalise(prefix=column.prefix)
    values: dict[str, str] = {}
    for value in column.categories.names():
        category = column.categories.text(value, allow_empty=True)
        if values.setdefault(settings.form(value), category) != category:
            raise _bad(
                f"{where}: two spellings of a value have different categories", "one category", ascii(value[:40])
            )
    if not 1 <= len(values) <= 65536:
        raise _bad(f"{where}: bad categories", "1…65536 of them", len(values))
    return Generalise(categories=values, other=_ColumnTable.take(fields, "other").other)


def _mask(fields: Fields, name: str) -> Mask:
    column = _ColumnTable.take(fields, "keep_first", "keep_last", "character")
    if len(column.character) != 1 or not column.character.isprintable():
        raise _bad(f"columns.{name[:40]!a}: bad character", "one printable character", ascii(column.character[:8]))
    return Mask(column.keep_first, column.keep_last, column.character)


def _number(value: object, where: str, most: float = 1e300) -> Decimal:
    if isinstance(value, bool) or not isinstance(value, int | Decimal):
        raise _bad(f"{where}: not a number", "a finite number", type(value).__name__)
    number = Decimal(value)
    if not number.is_finite() or abs(number) > Decimal(most):
        raise _bad(f"{where}: the number is not allowed", f"a finite number of at most {most:g}", str(number)[:40])
    return number


def _edges(listed: Sequence[object], name: str, where: str) -> tuple[float, ...]:
    values = tuple(float(_number(edge, f"{where}: {name}")) for edge in listed)
    if any(b <= a for a, b in pairwise(values)):
        raise _bad(f"{where}: {name} are out of order", "ascending edges, without duplicates")
    return values


def _projection(fields: Fields) -> Projection:
    projection = read_table(Projection, fields)
    for column in projection.columns:
        _check_name(column)
    if projection.missing is None:
        return projection
    return replace(projection, missing=float(_number(projection.missing, f"project {projection.name}: missing")))


def _read_aggregate(fields: Fields) -> _AggregateTable:
    values = take_required(_AggregateTable, fields)
    what = values["what"]
    if what not in AGGREGATES:
        raise _bad(f"aggregate {values['name']!a}: unknown 'what'", ", ".join(AGGREGATES), ascii(what))
    needed: list[str] = [*_NEEDED_BY_AGGREGATES[what]]
    if "group_by" in fields:
        needed += ["group_by", "groups"]
    optional = [key for key, condition in (("step", "bounds"), ("missing", "column")) if condition in needed]
    values |= take_required(_AggregateTable, fields, needed) | take_given(_AggregateTable, fields, only=optional)
    fields.done()
    return _AggregateTable(**values)


def _aggregate(fields: Fields, settings: InputSettings) -> Aggregate:
    given = _read_aggregate(fields)
    where = f"aggregate {given.name!a}"
    epsilon = _epsilon(given.epsilon, f"{where}: epsilon")
    groups = tuple(map(settings.form, given.groups))
    if len(set(groups)) != len(groups):
        raise _bad(f"{where}: duplicate group", "different groups")
    bounds, edges = None, tuple[float, ...]()
    step = _number(given.step, f"{where}: step")
    if pair := given.bounds:
        bounds = _number(pair[0], f"{where}: bounds", 1e15), _number(pair[1], f"{where}: bounds", 1e15)
        if bounds[0] >= bounds[1]:
            raise _bad(f"{where}: bounds are out of order", "lower < upper", f"{bounds[0]}, {bounds[1]}")
        if step <= 0 or any(each % step for each in bounds) or max(map(abs, bounds)) / step > _LARGEST >> 22:
            raise _bad(f"{where}: bad step", "a positive number, not too small, that divides both bounds", step)
    if given.edges:
        edges = _edges(given.edges, "edges", where)
        if len(edges) < 2:
            raise _bad(f"{where}: too few edges", "2 or more", len(edges))
    missing = None
    if given.missing is not None:
        missing = _number(given.missing, f"{where}: missing")
        if bounds is not None and (not bounds[0] <= missing <= bounds[1] or missing % step):
            raise _bad(
                f"{where}: missing must be a multiple of step within bounds", f"{bounds[0]}…{bounds[1]}", missing
            )
    return Aggregate(
        given.name, given.what, given.column, epsilon, bounds, step, edges, given.group_by, groups, missing
    )


def epsilon_micro(text: str) -> int:
    """Reads a privacy budget such as ``0.5`` and returns it in millionths. Raises :class:`MalformedError`."""
    try:
        return _epsilon(Decimal(text), "epsilon")
    except InvalidOperation:
        raise _bad("epsilon: not a number", "a decimal number such as 0.5", ascii(text[:40])) from None


def _epsilon(value: object, where: str) -> int:
    micro = _number(value, where) * MICRO
    if micro != micro.to_integral_value() or not 1 <= micro <= 1000 * MICRO:
        raise _bad(f"{where}: not a valid budget", "0.000001…1000 in steps of 0.000001", str(value)[:40])
    return int(micro)
