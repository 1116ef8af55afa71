"""Runs the few SQL statements that every release needs, and those that every job needs, as plain text.

SQLAlchemy needs about ten times as long to build and run a short statement as SQLite needs for it. Everything else
uses SQLAlchemy. Statements mark their values with ``?``.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, Protocol, cast

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.engine import failed, first_statements, is_patient, is_writing, note_server

_ROWS_IN_A_STATEMENT: Final = 100


class SqlResult(Protocol):
    @property
    def rowcount(self) -> int: ...
    def fetchall(self) -> Sequence[Any]: ...


class SqlTransaction(Protocol):
    """An open transaction."""

    def execute(self, statement: str, values: tuple[Any, ...] = ..., /) -> SqlResult: ...
    def executemany(self, statement: str, rows: list[tuple[Any, ...]], /) -> None: ...


class _Connected:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._mark = "?" if connection.dialect.name == "sqlite" else "%s"

    def execute(self, statement: str, values: tuple[Any, ...] = (), /) -> SqlResult:
        return self._connection.exec_driver_sql(statement.replace("?", self._mark), values)

    def executemany(self, statement: str, rows: list[tuple[Any, ...]], /) -> None:
        self._connection.exec_driver_sql(statement.replace("?", self._mark), rows)


class _Direct:
    """SQLite's own connection, with SQLAlchemy's errors."""

    def __init__(self, connection: Connection) -> None:
        self._driver: Any = connection.connection.dbapi_connection

    def execute(self, statement: str, values: tuple[Any, ...] = (), /) -> SqlResult:
        try:
            result: SqlResult = self._driver.execute(statement, values)
        except sqlite3.Error as error:
            raise DBAPIError.instance(None, None, error, sqlite3.Error) from None
        return result

    def executemany(self, statement: str, rows: list[tuple[Any, ...]], /) -> None:
        # The cursor must end here: it holds its statement, and would keep the file open after the connection's close.
        try:
            self._driver.executemany(statement, rows)
        except sqlite3.Error as error:
            raise DBAPIError.instance(None, None, error, sqlite3.Error) from None


class _Postgres:
    """psycopg's own connection. It commits each statement by itself, unless :meth:`begin` was called."""

    _driver: Any

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._options = engine.get_execution_options()
        self._errors = engine.dialect.loaded_dbapi.Error
        self._has_begun = False
        self._take()

    def begin(self) -> None:
        level = self._options.get("isolation_level", "REPEATABLE READ")
        cursor = self._first_request(f"BEGIN ISOLATION LEVEL {level}; {first_statements(self._options)}", ())
        cursor.nextset()
        note_server(self._options, cursor.fetchone()[0])
        self._has_begun = True

    def execute(self, statement: str, values: tuple[Any, ...] = (), /) -> SqlResult:
        statement = statement.replace("?", "%s")
        if self._has_begun:
            return cast(SqlResult, self._driver.execute(statement, values))
        # The statements of one request are one transaction. So the limits apply, and cost no round trip.
        cursor = self._first_request(f"{first_statements(self._options)}; {statement}", values)
        note_server(self._options, cursor.fetchone()[0])
        cursor.nextset()
        return cast(SqlResult, cursor)

    def executemany(self, statement: str, rows: list[tuple[Any, ...]], /) -> None:
        self._driver.cursor().executemany(statement.replace("?", "%s"), rows)

    def commit(self) -> None:
        if self._has_begun:
            self._engine.dialect.do_commit(self._pooled)

    def close(self) -> None:
        """Rolls back what is not committed."""
        if not self._pooled.is_valid:
            return
        try:
            self._driver.rollback()
            self._driver.autocommit = False
        except self._errors as error:
            self._pooled.invalidate(error)
        self._pooled.close()

    def _take(self) -> None:
        self._pooled = self._engine.raw_connection()
        self._driver = cast(Any, self._pooled.dbapi_connection)
        self._driver.patient = is_patient(self._engine)
        self._driver.autocommit = True  # psycopg's own BEGIN would be a round trip

    def _first_request(self, text: str, values: tuple[Any, ...]) -> Any:
        """It changes nothing, so it is repeated once if the server has just closed the connection."""
        try:
            return self._driver.literal_cursor().execute(text, values)
        except self._errors:
            if not self._driver.closed:
                raise
        self.close()
        self._take()
        return self._driver.literal_cursor().execute(text, values)


@contextlib.contextmanager
def _postgres(engine: Engine, *, together: bool) -> Iterator[SqlTransaction]:
    """With ``together``, all statements are one transaction. Raises SQLAlchemy's errors."""
    errors = engine.dialect.loaded_dbapi.Error
    try:
        with contextlib.closing(_Postgres(engine)) as database:
            if together:
                database.begin()
            yield database
            database.commit()
    except errors as error:
        raise DBAPIError.instance(None, None, error, errors) from None


def within(session: Session) -> SqlTransaction:
    """The session's transaction. Its statements and the session's rows do not see each other's changes."""
    connection = session.connection()
    return _Direct(connection) if connection.dialect.name == "sqlite" else _Connected(connection)


def marks(count: int) -> str:
    """The marks for a list of ``count`` values."""
    return ", ".join("?" * count)


def insert_all(database: SqlTransaction, statement: str, rows: Sequence[tuple[object, ...]]) -> None:
    """Insert rows with few statements. ``statement`` has ``{}`` in place of the list that follows ``VALUES``.

    With ``executemany``, psycopg would send a statement for each row, and read its result."""
    for first in range(0, len(rows), _ROWS_IN_A_STATEMENT):
        some = rows[first : first + _ROWS_IN_A_STATEMENT]
        values = ", ".join([f"({marks(len(some[0]))})"] * len(some))
        database.execute(statement.format(values), tuple(chain.from_iterable(some)))


@contextlib.contextmanager
def plain_transaction(engine: Engine) -> Iterator[SqlTransaction]:
    """As ``engine.begin()``, and with the same errors. Blocking."""
    if engine.dialect.name != "sqlite":
        with _postgres(engine, together=True) as database:
            yield database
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
    return run_single(engine, lambda database: database.execute(query, values).fetchall())


def run_plain[T](engine: Engine, work: Callable[[SqlTransaction], T]) -> T:
    """Run ``work``, which only reads, on a consistent view. Blocking. Raises as :func:`look_up`."""
    try:
        with plain_transaction(engine) as database:
            return work(database)
    except DBAPIError as error:
        raise failed(error) from None


def run_single[T](engine: Engine, work: Callable[[SqlTransaction], T]) -> T:
    """As :func:`run_plain`, for ``work`` that makes one query. On PostgreSQL, that takes one round trip, not three."""
    try:
        with single_query(engine) as database:
            return work(database)
    except DBAPIError as error:
        raise failed(error) from None


def single_query(engine: Engine) -> contextlib.AbstractContextManager[SqlTransaction]:
    """As :func:`plain_transaction`, for one query. Several would not see the same view."""
    return plain_transaction(engine) if engine.dialect.name == "sqlite" else _postgres(engine, together=False)
