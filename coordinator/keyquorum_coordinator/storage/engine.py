"""Connects to SQLite or PostgreSQL, and runs transactions. An error says if the outcome of one is unknown.

On PostgreSQL, all limits and locks belong to one transaction, and statements are not prepared. So nothing is kept in a
session, and PgBouncer works in session mode and in transaction mode. A read sees one snapshot. Transactions that write
take turns, as they do on SQLite. Only a server that accepts writes is used, also for reads, so after a switchover the
connections move to the new primary.
"""

from __future__ import annotations

import hashlib
import re
import sqlite3
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from sqlalchemy import Engine, create_engine, event
from sqlalchemy.engine import URL, Connection, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, InvalidatePoolError
from sqlalchemy.orm import Session

from keyquorum_core.errors import MalformedError, Reason, UnavailableError

_CONNECT_SECONDS: Final = 5
_LOCK_SECONDS: Final = 8
_STATEMENT_SECONDS: Final = 12
_IDLE_SECONDS: Final = 20
"""How long a transaction may do nothing. PostgreSQL then ends it, so that its locks don't outlive a lost machine."""
_IDLE_WRITER_SECONDS: Final = 5
"""The same for one that writes. Other coordinators wait for its locks, so it must end before their waiting does."""
_ANSWER_SECONDS: Final = 15
"""How long to wait for PostgreSQL itself. It reports the limits above before that, unless it hangs."""
_LOOK_UP_SECONDS: Final = 5.0
LONGEST_TRANSACTION: Final = 25.0
"""How long callers wait for a transaction."""

_WRITE, _LOCK, _PATIENT = "keyquorum_write", "keyquorum_lock", "keyquorum_patient"
_SERVER: Final = "keyquorum_server"
_HOST_LIST: Final = re.compile(r"(postgresql[\w+]*://(?:[^@/]*@)?)([^@/?]*,[^@/?]*)([/?].*)?")
_HOST: Final = re.compile(r"(?:\[(?P<address>[^\]]+)\]|(?P<name>[^:]+))(?::(?P<port>[0-9]+))?")


def make_engine(url: str, *, needs_primary: bool = True) -> Engine:
    """An engine for a database URL. Use it to read, and :func:`writing` to write. Raises :class:`MalformedError` if
    SQLAlchemy can't use the URL.

    Without ``needs_primary``, it reads from a read-only PostgreSQL server if the URL leads to no other."""
    try:
        parsed = _parse_url(url)
        is_postgres = parsed.get_backend_name() == "postgresql"
        engine = _postgres(parsed, needs_primary) if is_postgres else create_engine(parsed)
    except (ArgumentError, ImportError) as error:
        raise MalformedError(
            Reason.UNSUPPORTED,
            "can't use this database URL",
            expected="sqlite:///… or postgresql+psycopg://…",
            actual=error,
        ) from None
    if engine.dialect.name == "sqlite":
        event.listen(engine, "connect", _sqlite_pragmas)
        event.listen(engine, "begin", _sqlite_begin)
    return engine


def _parse_url(url: str) -> URL:
    """Also accepts libpq's list of hosts, ``HOST:PORT,HOST:PORT``, which SQLAlchemy understands only in the query."""
    try:
        listed = _HOST_LIST.fullmatch(url)
        if listed is None:
            return make_url(url)
        start, hosts, rest = listed.groups("")
        names, ports = zip(*map(_host_and_port, hosts.split(",")), strict=True)
        return make_url(start + rest).update_query_dict({"host": ",".join(names), "port": ",".join(ports)})
    except (ArgumentError, ValueError):  # their texts can contain a part of the password
        raise ArgumentError("it is not a URL, or a host or a port is not valid") from None


def _host_and_port(text: str) -> tuple[str, str]:
    host = _HOST.fullmatch(text)
    if host is None:
        raise ValueError(text)
    return host["address"] or host["name"], host["port"] or "5432"


def writing(engine: Engine, lock: int | None = None, *, patient: bool = False) -> Engine:
    """The same engine for transactions that write.

    On PostgreSQL, a transaction with a ``lock`` (see :func:`lock_key`) first waits for others with the same lock, also
    on other machines. ``patient`` transactions have no time limits: use them to create or change tables."""
    options: dict[str, Any] = {_WRITE: True, _LOCK: lock, _PATIENT: patient}
    if engine.dialect.name == "postgresql":
        # Each statement must see what others committed before this transaction got the lock.
        options["isolation_level"] = "READ COMMITTED"
    return engine.execution_options(**options)


def patient(engine: Engine) -> Engine:
    """The same engine for transactions that read without time limits."""
    return engine.execution_options(**{_PATIENT: True})


def watch_server(engine: Engine, seen: Callable[[str], None]) -> None:
    """Call ``seen`` before each transaction on PostgreSQL, with the time when its server started. Another time can mean
    an older version of the database, such as a replica. Call this before :func:`writing`."""
    engine.update_execution_options(**{_SERVER: seen})


def is_writing(engine: Engine) -> bool:
    """Whether :func:`writing` made this engine."""
    return bool(engine.get_execution_options().get(_WRITE, False))


def lock_key(name: str) -> int:
    """The number of an advisory lock in PostgreSQL."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big") >> 1


def database_file(engine: Engine) -> Path | None:
    """The file of a SQLite database, or None. Check that it exists before you connect: SQLite would create it empty."""
    database = engine.url.database
    return Path(database) if engine.dialect.name == "sqlite" and database else None


# -- SQLite -----------------------------------------------------------------------------------------------------------


def _sqlite_pragmas(connection: Any, _record: object) -> None:
    # Otherwise the driver begins a transaction only before the first change. _sqlite_begin does it earlier.
    connection.isolation_level = None
    for pragma in ("journal_mode=WAL", "synchronous=FULL", "foreign_keys=ON", "busy_timeout=5000"):
        connection.execute(f"PRAGMA {pragma}")


def _sqlite_begin(connection: Connection) -> None:
    # IMMEDIATE takes the write lock now. Otherwise a transaction fails later if another process has written meanwhile.
    immediate = connection.get_execution_options().get(_WRITE, False)
    driver: Any = connection.connection.dbapi_connection
    try:
        driver.execute("BEGIN IMMEDIATE" if immediate else "BEGIN")  # through SQLAlchemy, it costs as much as a query
    except sqlite3.Error as error:
        raise DBAPIError.instance(None, None, error, sqlite3.Error) from None


# -- PostgreSQL -------------------------------------------------------------------------------------------------------


def _postgres(url: URL, needs_primary: bool) -> Engine:
    from keyquorum_coordinator.storage import postgres_driver  # psycopg is optional

    watchdog = postgres_driver.Watchdog(lambda: _ANSWER_SECONDS)
    arguments = {
        "connect_timeout": _CONNECT_SECONDS,
        "keepalives_idle": 10,
        "keepalives_interval": 5,
        "keepalives_count": 3,
        "tcp_user_timeout": 1000 * _ANSWER_SECONDS,
        "application_name": "keyquorum-coordinator",
        "client_encoding": "utf8",  # otherwise psycopg returns bytes for the strings of a database in SQL_ASCII
    }
    engine = create_engine(
        url,
        isolation_level="REPEATABLE READ",  # one snapshot for all statements of a transaction
        pool_timeout=_ANSWER_SECONDS,
        connect_args={name: value for name, value in arguments.items() if name not in url.query},
    )

    def connect(_dialect: object, _record: object, args: Any, options: Any) -> postgres_driver.TimedConnection:
        return postgres_driver.connect(watchdog, *args, needs_primary=needs_primary, **options)

    def require_usable(driver: Any, _record: object, _proxy: object) -> None:
        """Replaces all connections if one has ended, or if its server has become read-only."""
        try:
            driver.require_usable()
        except engine.dialect.loaded_dbapi.Error as error:
            raise InvalidatePoolError from error

    event.listen(engine, "do_connect", connect)
    event.listen(engine, "checkout", require_usable)
    event.listen(engine, "begin", _postgres_begin)
    return engine


def _postgres_begin(connection: Connection) -> None:
    options = connection.get_execution_options()
    driver: Any = connection.connection.dbapi_connection
    driver.patient = options.get(_PATIENT, False)
    note_server(options, connection.exec_driver_sql(first_statements(options)).scalar())


def first_statements(options: Mapping[str, Any]) -> str:
    """What a transaction of an engine with these options begins with. Give the first value to :func:`note_server`."""
    patient, lock = options.get(_PATIENT, False), options.get(_LOCK)
    limits = {
        "statement_timeout": _STATEMENT_SECONDS,
        "lock_timeout": _LOCK_SECONDS,
        "idle_in_transaction_session_timeout": _IDLE_WRITER_SECONDS if options.get(_WRITE) else _IDLE_SECONDS,
    }
    settings = [f"set_config('{name}', '{0 if patient else seconds}s', true)" for name, seconds in limits.items()]
    text = f"SELECT pg_postmaster_start_time()::text, {', '.join(settings)}"
    return text if lock is None else f"{text}; SELECT pg_advisory_xact_lock({lock})"


def note_server(options: Mapping[str, Any], started: object) -> None:
    """See :func:`watch_server`."""
    options.get(_SERVER, lambda _: None)(str(started))


def is_patient(engine: Engine) -> bool:
    """Whether its transactions have no time limits."""
    return bool(engine.get_execution_options().get(_PATIENT, False))


# -- transactions -----------------------------------------------------------------------------------------------------


def transaction[T](engine: Engine, work: Callable[[Session], T]) -> T:
    """Run ``work`` in one transaction, which is committed when ``work`` returns, and rolled back when it raises.

    Raises :class:`UnavailableError` (``STORAGE``) if the database failed. The message says whether anything was
    changed, or that this is unknown."""
    try:
        with _begin(engine) as session:
            result = work(session)
            session.flush()
            number = _number(session, engine)
            try:
                session.commit()
            except DBAPIError as error:
                if number is None or not error.connection_invalidated:
                    raise
                if not _was_committed(engine, number, error):
                    raise
            return result
    except DBAPIError as error:
        raise failed(error) from None
    except sqlite3.Error as error:  # while the rows of a plain statement were read
        raise failed(DBAPIError("", None, error)) from None


def _begin(engine: Engine) -> Session:
    """A session. On PostgreSQL it has begun, with a new connection if the server has just closed the first one."""
    session = Session(engine, expire_on_commit=False)
    if engine.dialect.name != "postgresql":
        return session
    try:
        session.connection()
    except DBAPIError as error:
        session.close()
        if not error.connection_invalidated:
            raise
    return session


def use_disk_space(connection: Connection) -> None:
    """Make this transaction fail if the database's disk is full or read-only, without changing any table.

    PostgreSQL can update a row in place on a full disk, so it gets a temporary table, which needs a new file."""
    if connection.dialect.name != "postgresql":
        version = connection.exec_driver_sql("PRAGMA user_version").scalar_one()
        connection.exec_driver_sql(f"PRAGMA user_version = {int(version)}")
    elif connection.exec_driver_sql("SELECT has_database_privilege(current_database(), 'TEMPORARY')").scalar():
        connection.exec_driver_sql("CREATE TEMPORARY TABLE keyquorum_probe ON COMMIT DROP AS SELECT 1 AS one")


def failed(error: DBAPIError) -> UnavailableError:
    """The error for a transaction that changed nothing."""
    return UnavailableError(
        Reason.STORAGE,
        "the coordinator's database failed; nothing was changed",
        actual=str(error.orig)[:200],
        next_step="Check the disk's free space and the database, then try again",
    )


_Number = tuple[int, object]


def _number(session: Session, engine: Engine) -> _Number | None:
    """PostgreSQL's number of this transaction, if it has changed anything, and the time when the server started."""
    if engine.dialect.name != "postgresql" or not is_writing(engine):
        return None
    query = "SELECT txid_current_if_assigned(), pg_postmaster_start_time()"
    number, started = session.connection().exec_driver_sql(query).one()
    return None if number is None else (number, started)


def _was_committed(engine: Engine, number: _Number, lost: DBAPIError) -> bool:
    """Whether PostgreSQL committed a transaction although its answer was lost. Raises :class:`UnavailableError` if it
    can't say. It is not asked after a restart: the next server could be a copy that lacks this transaction."""
    until = time.monotonic() + _LOOK_UP_SECONDS
    while time.monotonic() < until:
        try:
            with engine.connect() as connection:
                status, started = connection.exec_driver_sql(
                    f"SELECT txid_status({number[0]}), pg_postmaster_start_time()"
                ).one()
        except DBAPIError:
            time.sleep(0.2)
            continue
        if started != number[1]:
            break
        if status in ("committed", "aborted"):
            return bool(status == "committed")
        time.sleep(0.05)
    raise outcome_unknown(str(lost.orig)[:200])


def outcome_unknown(actual: str) -> UnavailableError:
    """The error for a change whose confirmation was lost."""
    return UnavailableError(
        Reason.STORAGE,
        "the coordinator's database did not confirm a change; it is not known whether the change was stored",
        actual=actual,
        next_step="Repeat the request. If the change was stored, it is not made twice",
    )
