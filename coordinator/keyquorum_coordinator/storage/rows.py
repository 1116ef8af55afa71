"""Reads and adds rows with statements that are built once. To build a short one takes longer than to run it."""

from __future__ import annotations

from functools import cache
from types import SimpleNamespace
from typing import Any, cast

from sqlalchemy import Select, bindparam, select
from sqlalchemy.orm import Session, class_mapper

from keyquorum_coordinator.storage.database import Base
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, marks


def by_key[R: Base](session: Session, table: type[R], *key: object) -> R | None:
    """As ``session.get(table, key)``."""
    if session.identity_key(table, key) in session.identity_map:
        return session.get(table, key)  # needs no statement
    values = {f"key{number}": value for number, value in enumerate(key)}
    row: R | None = session.scalars(_statement(table), values).one_or_none()
    return row


def copies[R: Base](database: SqlTransaction, table: type[R], condition: str, *values: object) -> list[R]:
    """The rows for which the SQL text ``condition`` holds. They have only the columns; changes are not stored."""
    names, start = _columns(table)
    rows = database.execute(f"{start} WHERE {condition}", values).fetchall()
    return [cast(R, SimpleNamespace(**dict(zip(names, row, strict=True)))) for row in rows]


def add_row(database: SqlTransaction, table: type[Base], **columns: object) -> None:
    """Insert a row at once. The database must already have the rows that it refers to."""
    database.execute(_insertion(table, tuple(columns)), tuple(columns.values()))


@cache
def _insertion(table: type[Base], names: tuple[str, ...]) -> str:
    quoted = ", ".join(f'"{table.__table__.columns[name].name}"' for name in names)
    return f"INSERT INTO {table.__tablename__} ({quoted}) VALUES ({marks(len(names))})"  # noqa: S608 - from the schema


@cache
def _columns(table: type[Base]) -> tuple[list[str], str]:
    names = [column.name for column in table.__table__.columns]
    quoted = ", ".join(f'"{name}"' for name in names)
    return names, f"SELECT {quoted} FROM {table.__tablename__}"  # noqa: S608 - only names from the schema


@cache
def _statement(table: type[Base]) -> Select[Any]:
    columns = class_mapper(table).primary_key
    return select(table).where(*(column == bindparam(f"key{number}") for number, column in enumerate(columns)))
