"""Runs the few SQL statements that every release needs, and those that every job needs, as plain text.

SQLAlchemy needs about ten times as long to build and run a short statement as SQLite needs for it. Everything else
uses SQLAlchemy. Statements mark their values with ``?``.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, TypeVar

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.engine import failed, is_writing

__all__ = ["Statements", "look_up", "marks", "plain_transaction", "run_plain", "within"]

T = TypeVar("T")


class Result(Protocol):
    @property
    def rowcount(self) -> int: ...
    def fetchall(self) -> Sequence[Any]: ...


class Statements(Protocol):
    """An open transaction."""

    def execute(self, statement: str, values: tuple[Any, ...] = ..., /) -> Result: ...
    def executemany(self, statement: str, rows: list[tuple[Any, ...]], /) -> None: ...


class _Connected:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._mark = "?" if connection.dialect.name == "sqlite" else "%s"

    def execute(self, statement: str, values: tuple[Any, ...] = (), /) -> Result:
        return self._connection.exec_driver_sql(statement.replace("?", self._mark), values)

    def executemany(self, statement: str, rows: list[tuple[Any, ...]], /) -> None:
        self._connection.exec_driver_sql(statement.replace("?", self._mark), rows)


class _Direct:
    """SQLite's own connection, with SQLAlchemy's errors."""

    def __init__(self, connection: Connection) -> None:
        self._driver: Any = connection.connection.dbapi_connection

    def execute(self, statement: str, values: tuple[Any, ...] = (), /) -> Result:
        try:
            result: Result = self._driver.execute(statement, values)
        except sqlite3.Error as error:
            raise DBAPIError.instance(None, None, error, sqlite3.Error) from None
        return result

    def executemany(self, statement: str, rows: list[tuple[Any, ...]], /) -> None:
        # The cursor must end here: it holds its statement, and would keep the file open after the connection's close.
        try:
            self._driver.executemany(statement, rows)
        except sqlite3.Error as error:
            raise DBAPIError.instance(None, None, error, sqlite3.Error) from None


def within(session: Session) -> Statements:
    """The session's transaction. Its statements and the session's rows do not see each other's changes."""
    connection = session.connection()
    return _Direct(connection) if connection.dialect.name == "sqlite" else _Connected(connection)


def marks(count: int) -> str:
    """The marks for a list of ``count`` values."""
    return ", ".join("?" * count)


@contextlib.contextmanager
def plain_transaction(engine: Engine) -> Iterator[Statements]:
    """As ``engine.begin()``, and with the same errors. Blocking."""
    if engine.dialect.name != "sqlite":
        with engine.begin() as connection:
            yield _Connected(connection)
        return
    try:
        # The pool rolls back what is not committed.
        with contextlib.closing(engine.raw_connection()) as pooled:
            driver: Any = pooled.dbapi_connection
            driver.execute("BEGIN IMMEDIATE" if is_writing(engine) else "BEGIN")
            yield driver
            engine.dialect.do_commit(pooled)
    except sqlite3.Error as error:
        raise DBAPIError.instance(None, None, error, sqlite3.Error) from None


def look_up(engine: Engine, query: str, *values: object) -> Sequence[Any]:
    """The rows of one query. Blocking. Raises :class:`UnavailableError` (``STORAGE``)."""
    return run_plain(engine, lambda database: database.execute(query, values).fetchall())


def run_plain(engine: Engine, work: Callable[[Statements], T]) -> T:
    """Run ``work``, which only reads, on a consistent view. Blocking. Raises as :func:`look_up`."""
    try:
        with plain_transaction(engine) as database:
            return work(database)
    except DBAPIError as error:
        raise failed(error) from None
