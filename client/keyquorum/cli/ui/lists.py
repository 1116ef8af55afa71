"""Options that take several values. Every value counts, or the command is refused."""

from __future__ import annotations

from collections.abc import Iterable

import typer


def words(values: Iterable[str] | None) -> list[str]:
    """The values of an option that may be repeated, or separated by commas."""
    return [word.strip() for value in values or () for word in value.split(",")]


def by_name[T](pairs: Iterable[tuple[str, T]], option: str) -> dict[str, T]:
    """The values of a repeated ``NAME=VALUE``. Raises :class:`typer.BadParameter` if a name has different values."""
    values: dict[str, T] = {}
    for name, value in pairs:
        if values.setdefault(name, value) != value:
            raise typer.BadParameter(f"{name!r} has two different values: give each name once", param_hint=option)
    return values
