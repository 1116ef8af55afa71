'''Declares the settings of configuration files. A declaration gives the parser, default, schema and manual's row.

A table of a file is a dataclass or a :class:`SettingsTable`. Each field whose annotation has a :class:`Setting` is a
setting::

    shutdown_grace: Annotated[int, integer(0, 600)] = 10
    """Seconds that running requests may take at shutdown."""

:func:`read_table` reads such a table. A setting without a default is required. Rules that involve several settings are
checked by the caller.

``make reference`` copies the docstring into the manual, so its links are relative to docs/reference. A class
of the API reference therefore cannot have links. If the default value does not explain itself, end the docstring with
"Default: …". End it with "Required." if the caller refuses the default. Docstrings are not read at run time.'''

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import MISSING
from functools import cache
from inspect import get_annotations
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeAlias

from keyquorum_core.encoding.names import MAX_INTEGER, check
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

if TYPE_CHECKING:

    class Folder(Protocol):
        """A ``pathlib.Path``. This package knows no files, so it does not import that module."""

        def __truediv__(self, name: str, /) -> object: ...


Reader: TypeAlias = Callable[[Fields, str], Any]
"""Takes the setting with this name from a table, and checks it. Raises :class:`MalformedError`."""


class Setting(NamedTuple):
    """The kind of a setting: how it is read, and how the manual and the JSON Schema describe its values."""

    words: str
    schema: Mapping[str, Any]
    read: Reader = Fields.raw
    key: str = ""
    """The name in the file, if it differs from the attribute's."""
    absent: Any = MISSING
    """The value if the file leaves the setting out, if that differs from the attribute's default."""
    table: Callable[[], type] | None = None
    """Returns the class that declares the settings inside this one."""
    step: str = ""
    """``[]`` for a list of such tables, and ``.NAME`` for a table in which the user chooses the names."""
    is_inline: bool = False
    """Whether the settings of ``table`` are in the same table as this one."""
    is_path: bool = False
    """See :func:`path`."""

    def read_by(self, read: Reader) -> Setting:
        """The same values in the manual and the schema, with a reader of its own."""
        return self._replace(read=read)

    def then(self, convert: Callable[[Any], Any]) -> Setting:
        """Passes the value that was read to ``convert``, which may raise :class:`MalformedError`."""
        return self.read_by(lambda fields, name: convert(self.read(fields, name)))

    def named(self, key: str) -> Setting:
        return self._replace(key=key)

    def with_settings(self, declaration: Callable[[], type]) -> Setting:
        """A value that can be a table with the settings of the class that ``declaration`` returns."""
        return self._replace(table=declaration)

    def if_absent(self, value: object) -> Setting:
        return self._replace(absent=value)


class ManualTable(NamedTuple):
    """A further annotation, which puts a setting into another table of its page than the first."""

    name: str


RARE: Final = object()
"""A further annotation: :func:`toml_lines` leaves the setting out if it has its default value."""


class SettingsTable:
    """Base class for a table that only its file's reader uses. It takes much less time to import than a dataclass."""

    def __init__(self, **values: object) -> None:
        self.__dict__.update(values)


def bad_setting(fields: Fields, name: str, expected: str, actual: object) -> MalformedError:
    """The error for a value that is not allowed. It shows ``actual``, which must not be a secret."""
    message = f"{fields.what}: bad field {name!r}"
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=ascii(actual)[:80])


# -- kinds of settings -------------------------------------------------------------------------------------------------

BOOLEAN: Final = Setting("true or false", {"type": "boolean"}, Fields.boolean)
INTEGER: Final = Setting("integer", {"type": "integer"}, Fields.integer)
TEXT: Final = Setting("string", {"type": "string"}, Fields.text)
TABLE: Final = Setting("table", {"type": "object"}, Fields.object)
# These check nothing, so they need `read_by` or a caller that checks the value.
NUMBER: Final = Setting("number", {"type": "number"})
NOTHING: Final = Setting("nothing", {"type": "null"})
LIST: Final = Setting("list", {"type": "array"})
TEXTS: Final = Setting("list of strings", {"type": "array", "items": {"type": "string"}})
NUMBERS: Final = Setting("list of numbers", {"type": "array", "items": {"type": "number"}})
TABLES: Final = Setting("list of tables", {"type": "array", "items": {"type": "object"}})


def integer(minimum: int, maximum: int = MAX_INTEGER) -> Setting:
    schema = {"type": "integer", "minimum": minimum, "maximum": maximum}
    return Setting(f"{minimum} … {maximum}", schema, lambda fields, name: fields.integer(name, minimum, maximum))


def text(max_length: int = 256, *, allow_empty: bool = False) -> Setting:
    return TEXT.read_by(lambda fields, name: fields.text(name, max_length=max_length, allow_empty=allow_empty))


def matching(pattern: re.Pattern[str], what: str, max_length: int = 64) -> Setting:
    """A string that ``pattern`` matches as a whole. ``what`` names it in the error."""

    def checked(value: str) -> str:
        check(pattern, value, what)
        return value

    return text(max_length).then(checked)


def hex_bytes(size: int) -> Setting:
    """Exactly ``size`` bytes, which the file has in lower-case hex."""
    return TEXT.read_by(lambda fields, name: fields.hex(name, size))


def path_text(max_length: int = 4096, *, allow_empty: bool = False) -> Setting:
    """A path that stays a string, as it is in the file."""
    return text(max_length, allow_empty=allow_empty)._replace(words="path")


def path(max_length: int = 4096) -> Setting:
    """A path. :func:`take_values` joins it, or its default, to ``base``."""
    return path_text(max_length)._replace(is_path=True)


def texts(max_items: int, min_items: int = 0, max_length: int = 256) -> Setting:
    """A list of strings, which is read as a tuple."""
    return TEXTS.read_by(
        lambda fields, name: fields.texts(name, max_items=max_items, min_items=min_items, max_length=max_length)
    )


def items(kind: Setting, max_items: int, min_items: int = 0) -> Setting:
    """A list of this kind, whose items the caller checks."""
    return kind.read_by(lambda fields, name: fields.list(name, max_items=max_items, min_items=min_items))


def choice(*choices: str) -> Setting:
    def read(fields: Fields, name: str) -> object:
        value = fields.raw(name, "string")
        if value not in choices:
            raise bad_setting(fields, name, " or ".join(map(ascii, choices)), value)
        return value

    return Setting(" or ".join(f"`{word}`" for word in choices), {"type": "string", "enum": list(choices)}, read)


def either(*kinds: Setting) -> Setting:
    """Any of several kinds, each of another JSON type. It needs ``read_by``, or a caller that checks the value."""
    schema = {keyword: value for kind in kinds for keyword, value in kind.schema.items()}
    schema["type"] = [kind.schema["type"] for kind in kinds]
    return Setting(" or ".join(kind.words for kind in kinds), schema)


def table(declaration: type) -> Setting:
    """A table with the settings of another class."""
    return TABLE._replace(
        read=lambda fields, name: read_table(declaration, fields.object(name)), table=lambda: declaration
    )


def section(declaration: type) -> Setting:
    """Like :func:`table`, but the value is the unread :class:`Fields`. Use it if reading them needs other settings."""
    return table(declaration).read_by(Fields.object)


def inline(declaration: type) -> Setting:
    """Another class, whose settings are in the same table as those of this class."""
    return table(declaration)._replace(
        read=lambda fields, _: declaration(**take_values(declaration, fields)), is_inline=True
    )


def tables(declaration: Callable[[], type]) -> Setting:
    """A list of tables with the settings of the class that ``declaration`` returns, which it may have to import.

    It needs ``read_by`` or :func:`items`.
    """
    return TABLES._replace(table=declaration, step="[]")


def by_name(kind: Setting, read: Reader) -> Setting:
    """A table in which the user chooses the names, and each value has this kind. ``read`` reads the whole table."""
    return (TABLE._replace(table=kind.table) if kind.table else kind)._replace(read=read, step=".NAME")


# -- reading and writing -----------------------------------------------------------------------------------------------


class Declared(NamedTuple):
    """One setting of a class."""

    attribute: str
    key: str
    kind: Setting
    default: Any
    """The value if the file leaves the setting out. It is ``MISSING`` if there is none, or if a factory makes it."""
    is_required: bool
    annotations: tuple[object, ...]


def _declared(declaration: type) -> tuple[Declared, ...]:
    dataclass_fields = getattr(declaration, "__dataclass_fields__", {})
    settings = []
    for owner in reversed(declaration.__mro__):
        # Unlike get_type_hints, this leaves an alias in quotation marks alone, so its type need not be imported.
        for attribute, hint in get_annotations(owner, locals={}, eval_str=True).items():
            annotations = getattr(hint, "__metadata__", ())
            kind = next((annotation for annotation in annotations if isinstance(annotation, Setting)), None)
            if kind is None:
                continue
            field = dataclass_fields.get(attribute)
            default = field.default if field else getattr(declaration, attribute, MISSING)
            if kind.absent is not MISSING:
                default = kind.absent
            has_factory = field is not None and field.default_factory is not MISSING
            is_required = default is MISSING and not has_factory and not kind.is_inline
            settings.append(Declared(attribute, kind.key or attribute, kind, default, is_required, annotations))
    return tuple(settings)


declared: Callable[[type], tuple[Declared, ...]] = cache(_declared)
"""The settings of a class, in the order of their declaration."""


def take_given(declaration: type, fields: Fields, only: Collection[str] | None = None) -> dict[str, Any]:
    """The values of the settings that ``fields`` has, by attribute. It leaves out inline classes and all defaults.

    Give their keys as ``only`` if another setting decides which ones the table may have.
    """
    return {
        setting.attribute: setting.kind.read(fields, setting.key)
        for setting in declared(declaration)
        if not setting.kind.is_inline and (only is None or setting.key in only) and setting.key in fields
    }


def take_required(declaration: type, fields: Fields, keys: Collection[str] | None = None) -> dict[str, Any]:
    """The values of the required settings, by attribute. Give ``keys`` if another setting decides which those are."""
    return {
        setting.attribute: setting.kind.read(fields, setting.key)
        for setting in declared(declaration)
        if (setting.is_required if keys is None else setting.key in keys)
    }


def take_values(declaration: type, fields: Fields, base: Folder | None = None) -> dict[str, Any]:
    """The arguments for the class's constructor. Other fields remain unread, and the caller must refuse them.

    Paths are relative to ``base``. Raises :class:`MalformedError`.
    """
    values = {}
    for setting in declared(declaration):
        if setting.kind.is_inline or setting.is_required or setting.key in fields:
            value = setting.kind.read(fields, setting.key)
        else:
            value = setting.default
        if value is not MISSING:
            is_relative = setting.kind.is_path and value is not None
            values[setting.attribute] = base / value if is_relative and base is not None else value
    return values


def read_table[Table](
    declaration: type[Table], fields: Fields, base: Folder | None = None, /, **others: object
) -> Table:
    """Reads a table that has no other fields than these settings. Raises :class:`MalformedError`.

    ``others`` are the constructor's arguments that are not settings.
    """
    values = take_values(declaration, fields, base)
    fields.done()
    return declaration(**values, **others)


def toml_lines(settings: object) -> Iterator[str]:
    """A line of TOML for each setting that is not a table."""
    for setting in declared(type(settings)):
        value = getattr(settings, setting.attribute)
        if setting.kind.table is None and not (RARE in setting.annotations and value == setting.default):
            yield f"{setting.key} = {toml_value(value)}\n"


def toml_value(value: object) -> str:
    """Strings, integers and their lists look the same in JSON and TOML. Escaping keeps a value from adding lines."""
    return json.dumps(value, ensure_ascii=False)
