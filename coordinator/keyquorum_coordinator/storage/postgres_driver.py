"""Connections of psycopg that lead to the primary, and end if the server accepts a request and does not answer.

Neither libpq nor psycopg has such a time limit. A thread shuts the socket down, and the waiting call then fails as it
does after any lost connection. This module needs the extra ``postgresql``.
"""

from __future__ import annotations

import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_attempts, conninfo_to_dict
from psycopg.pq import TransactionStatus
from psycopg.types.string import StrDumper

from keyquorum_core.times import duration

_LOOK_SECONDS: Final = 0.25
_CHECK_SECONDS: Final = 1.0
"""How long a connection is used without asking again whether its server accepts writes."""


class Watchdog:
    """Ends requests that take longer than ``seconds()``. Its thread runs only while there are requests."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._lock = threading.Lock()
        self._deadlines: dict[socket.socket, float] = {}
        self._running = False

    @contextmanager
    def watching(self, duplicate: socket.socket) -> Iterator[None]:
        """Limits the request that this block makes on this socket."""
        seconds = self._seconds()
        deadline = time.monotonic() + seconds
        try:
            self._add(duplicate, deadline)
            yield
        except psycopg.OperationalError as error:
            if time.monotonic() < deadline:
                raise
            raise psycopg.OperationalError(f"the database did not answer for {duration(seconds)}") from error
        finally:
            with self._lock:
                self._deadlines.pop(duplicate, None)

    def _add(self, connection: socket.socket, deadline: float) -> None:
        with self._lock:
            self._deadlines[connection] = deadline
            if not self._running:
                threading.Thread(target=self._run, name="database watchdog", daemon=True).start()
                self._running = True

    def _run(self) -> None:
        while True:
            time.sleep(_LOOK_SECONDS)
            with self._lock:
                if not self._deadlines:
                    self._running = False
                    return
                for connection, deadline in self._deadlines.items():
                    if deadline <= time.monotonic():
                        with suppress(OSError):  # it has ended already
                            connection.shutdown(socket.SHUT_RDWR)


class TimedConnection(psycopg.Connection[Any]):
    """A connection whose requests have a time limit, unless it is ``patient``."""

    patient = False
    needs_primary = True
    watchdog: Watchdog
    duplicate: socket.socket
    """libpq can close its descriptor at any time, and the number may then belong to another connection."""
    _checked_at = 0.0

    def commit(self) -> None:
        _ask(self, super().commit)

    def rollback(self) -> None:
        if self.pgconn.transaction_status != TransactionStatus.IDLE:
            _ask(self, super().rollback)

    def close(self) -> None:
        super().close()
        self.duplicate.close()

    def require_usable(self) -> None:
        """Raises :class:`psycopg.Error` if this idle connection has ended, or needs a primary and has none."""
        if self._is_fresh():
            return
        self.patient = False
        self.autocommit = True  # psycopg's own BEGIN would be a round trip
        setting = self.execute("SHOW transaction_read_only").fetchone()
        self.autocommit = False
        if self.needs_primary and setting != ("off",):
            raise psycopg.OperationalError(
                f"the server at {self.info.host}:{self.info.port} is read-only, so it is not the primary"
            )
        self._checked_at = time.monotonic()

    def _is_fresh(self) -> bool:
        """Whether the server has just been checked, and has sent nothing unasked, such as the end of the connection."""
        if self.closed or time.monotonic() > self._checked_at + _CHECK_SECONDS:
            return False
        poll = select.poll()
        poll.register(self.duplicate, select.POLLIN)
        return not poll.poll(0)

    def literal_cursor(self) -> psycopg.Cursor[Any]:
        """A cursor that quotes values itself. So one request can have several statements."""
        return _LiteralCursor(self)


def connect(
    watchdog: Watchdog, conninfo: str = "", *, needs_primary: bool = True, context: Any = None, **parameters: Any
) -> TimedConnection:
    """Connect to the first host, or address of a host, that accepts writes. Raises the errors of psycopg.

    Without ``needs_primary``, a read-only server is used if there is no other.

    Each server is asked with a query. libpq's ``target_session_attrs`` relies on what the server announces at login,
    and PgBouncer repeats the announcement of a standby after that has been promoted."""
    failures = []
    attempts = conninfo_attempts(conninfo_to_dict(conninfo, **parameters))
    for only_primary in (True,) if needs_primary else (True, False):
        for attempt in attempts:
            try:
                return _connect_to(attempt, watchdog, context, only_primary)
            except psycopg.OperationalError as error:
                failures.append(str(error).partition("\n")[0])
    raise psycopg.OperationalError("; ".join(dict.fromkeys(failures)))


def _connect_to(parameters: Mapping[str, Any], watchdog: Watchdog, context: Any, only_primary: bool) -> TimedConnection:
    connection = TimedConnection.connect(context=context, prepare_threshold=None, **parameters)
    try:
        connection.duplicate = socket.socket(fileno=os.dup(connection.fileno()))
    except OSError as error:
        connection.pgconn.finish()
        raise psycopg.OperationalError(f"cannot use the connection: {error.strerror}") from error
    connection.watchdog = watchdog
    connection.needs_primary = only_primary
    connection.cursor_factory = _Cursor
    connection.server_cursor_factory = _ServerCursor
    connection.adapters.register_dumper(str, _Text)
    try:
        connection.require_usable()
    except BaseException:
        connection.close()
        raise
    return connection


def _ask(connection: Any, request: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    if connection.patient or connection.closed:
        return request(*arguments, **options)
    with connection.watchdog.watching(connection.duplicate):
        return request(*arguments, **options)


class _Cursor(psycopg.Cursor[Any]):
    def execute(self, *arguments: Any, **options: Any) -> Any:
        return _ask(self.connection, super().execute, *arguments, **options)

    def executemany(self, *arguments: Any, **options: Any) -> None:
        _ask(self.connection, super().executemany, *arguments, **options)


class _LiteralCursor(_Cursor, psycopg.ClientCursor[Any]):
    pass


class _ServerCursor(psycopg.ServerCursor[Any]):
    """Its rows stay on the server, so reading them is a request too."""

    def execute(self, *arguments: Any, **options: Any) -> Any:
        return _ask(self.connection, super().execute, *arguments, **options)

    def fetchone(self) -> Any:
        return _ask(self.connection, super().fetchone)

    def fetchmany(self, size: int = 0) -> Any:
        return _ask(self.connection, super().fetchmany, size)

    def fetchall(self) -> Any:
        return _ask(self.connection, super().fetchall)

    def close(self) -> None:
        _ask(self.connection, super().close)


class _Text(StrDumper):
    """Texts from callers can contain NUL, which SQLite stores and PostgreSQL refuses."""

    def dump(self, obj: str) -> Any:
        return super().dump(obj.replace("\0", "\N{REPLACEMENT CHARACTER}"))
