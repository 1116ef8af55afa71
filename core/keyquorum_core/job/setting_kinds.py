"""The kinds of settings with which job.toml and service.toml fill in the records of a manifest.

A field of such a record that has a :class:`Setting` in its annotation is also a setting of the file
(:mod:`keyquorum_core.encoding.setting_fields`). These readers only convert what people write. The record checks it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

from keyquorum_core.encoding.setting_fields import (
    BOOLEAN,
    INTEGER,
    NUMBER,
    TEXT,
    TEXTS,
    ManualTable,
    Setting,
    SettingsTable,
    bad_setting,
    by_name,
    either,
    table,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.job.shared_fields import PUBLIC_SOURCE

ARGUMENT: Final = object()
"""A further annotation: ``submit`` has an argument with the setting's name, which is read like the setting."""
WHO_MAY_RUN: Final = ManualTable("who may run it")
WHAT_IT_GETS: Final = ManualTable("what it gets")
LIMITS: Final = ManualTable("limits")


def _public_sources(fields: Fields, name: str) -> tuple[str, ...]:
    urls = tuple(url.rstrip("/") for url in words(min_items=0).read(fields, name))
    if len(urls) > 16 or not all(map(PUBLIC_SOURCE.fullmatch, urls)):
        # The value is not shown, because it may contain a password.
        raise bad_setting(
            fields, name, "at most 16 URLs without a login, such as https://pypi.org/simple", "another value"
        )
    return urls


PUBLIC_SOURCES: Final = TEXTS.read_by(_public_sources)


def words(min_items: int = 1, split: Callable[[str], list[str]] = lambda word: [word]) -> Setting:
    """A list of strings. ``split`` turns a single string into a list."""

    def read(fields: Fields, name: str) -> tuple[str, ...]:
        value = fields.raw(name)
        try:
            listed = split(value) if isinstance(value, str) else value
        except ValueError:
            raise bad_setting(fields, name, "a list, or a command whose quotation marks are closed", value) from None
        return Fields({name: listed}, fields.what).texts(name, min_items=min_items, max_items=64, max_length=4096)

    return either(TEXTS, TEXT).read_by(read)


def _whole_number(fields: Fields, name: str) -> int:
    value = fields.raw(name)
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if not isinstance(value, int):
        raise bad_setting(fields, name, "a whole number without quotation marks or a unit", value)
    return value


def _variables(fields: Fields, name: str) -> dict[str, object]:
    return {variable: _as_string(value) for variable, value in fields.object(name).rest().items()}


def _as_string(value: object) -> object:
    if isinstance(value, bool):
        return str(value).lower()
    return str(value) if isinstance(value, int | float) else value


class _EgressTable(SettingsTable):
    allow: Annotated[tuple[str, ...], words()] = ()
    """Up to 16 destinations as ``name:port``. The custodians' policies must permit each. Default: no network."""


WHOLE_NUMBER: Final = INTEGER.read_by(_whole_number)
WORD_SET: Final = words().then(lambda listed: tuple(sorted(set(listed))))
VARIABLES: Final = by_name(either(TEXT, NUMBER, BOOLEAN), _variables)
DESTINATIONS: Final = table(_EgressTable).then(lambda egress: tuple(sorted({name.lower() for name in egress.allow})))
