"""Reads and fills the coordinator's three databases by their rows, so SQLite and PostgreSQL have one format.

The tables come from the database and its migrations. A list of model classes would depend on which modules this process
has imported. Each database is read in one snapshot, and filled in one transaction.

Functions block, and raise ``STORAGE``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import groupby, islice
from typing import Final

from sqlalchemy import Connection, MetaData, Table, func, insert, inspect, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from keyquorum_coordinator import migrations
from keyquorum_coordinator.backup.file import DatabaseEntry, Entry, RowEntry
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.ledger.stores.checkpoint_store import CheckpointBase
from keyquorum_coordinator.ledger.stores.entry_store import LedgerBase
from keyquorum_coordinator.storage.engine import database_file, lock_key, make_engine, patient, writing
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError

JOBS: Final = "database"
CHECKPOINT: Final = "ledger_checkpoint"
LEAVES: Final = "ledger_database"
_LEDGER: Final = {CHECKPOINT: CheckpointBase.metadata, LEAVES: LedgerBase.metadata}
"""Each of these has all its tables in the module that declares it, and creates them without migrations."""
_ROWS: Final = 64
"""At a time. One row can have megabytes."""
_OTHER_SESSIONS: Final = """
    SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND application_name = 'keyquorum-coordinator' AND pid <> pg_backend_pid()
    AND state_change > now() - interval '30 seconds'
"""
"""The sessions of a lost machine stay open for hours, so only recent activity counts."""


def url_of(config: CoordinatorConfig, member: str) -> str:
    urls = {JOBS: config.database_url, CHECKPOINT: config.ledger_checkpoint_url, LEAVES: config.ledger_database_url}
    return urls[member]


def entries_of(config: CoordinatorConfig) -> Iterator[Entry]:
    """Each database is read before those that it refers to, so that it names nothing that they lack."""
    for member in (JOBS, CHECKPOINT, LEAVES):
        with _connected(url_of(config, member), member, writes=False) as connection:
            tables = _tables(connection, member)
            if not tables and member != JOBS:  # a coordinator that has never started has no jobs
                raise StateError(Reason.NOT_FOUND, f"the coordinator's {member} is missing or empty")
            if not tables:
                continue
            revision = (migrations.revision_of(connection) or "") if member == JOBS else ""
            yield DatabaseEntry(member, revision, is_complete=True)
            for table in tables:
                for row in connection.execute(select(table).execution_options(yield_per=_ROWS)).mappings():
                    yield RowEntry(table.name, dict(row))


def fill(config: CoordinatorConfig, database: DatabaseEntry, rows: Iterable[RowEntry]) -> bool:
    """Create the tables with these rows. Returns false, and changes nothing, if the database has survived."""
    member = database.member
    if member != JOBS and member not in _LEDGER:
        raise MalformedError(Reason.UNSUPPORTED, "the backup has a database that this release does not know")
    with _connected(url_of(config, member), member, writes=True) as connection:
        if _tables(connection, member):
            return False
        if member == JOBS:
            migrations.create(connection, database.revision)
        else:
            _LEDGER[member].create_all(connection)
        tables = {each.name: each for each in _tables(connection, member)}
        for name, entries in groupby(rows, lambda each: each.table):
            if name not in tables:
                raise MalformedError(Reason.UNSUPPORTED, "the backup has a table that this release does not know")
            while some := [each.row for each in islice(entries, _ROWS)]:
                connection.execute(insert(tables[name]), some)
        if connection.dialect.name == "postgresql":
            _continue_sequences(connection, tables.values())
    return True


def has_survived(config: CoordinatorConfig, member: str) -> bool:
    """Whether :func:`fill` would keep this database."""
    with _connected(url_of(config, member), member, writes=False) as connection:
        return bool(_tables(connection, member))


def write(config: CoordinatorConfig, work: Callable[[Session], object]) -> None:
    """Run one transaction in the job database."""
    with _connected(config.database_url, JOBS, writes=True) as connection, Session(connection) as session:
        work(session)
        session.flush()


def foreign_tables(config: CoordinatorConfig) -> list[str]:
    """The tables of the job database that no coordinator has made. A restore could not create them."""
    with _connected(config.database_url, JOBS, writes=False) as connection:
        own = {name for member in (JOBS, *_LEDGER) for name in _names(connection, member)}
        return sorted(set(inspect(connection).get_table_names()) - own - {migrations.VERSION_TABLE})


def is_in_use(config: CoordinatorConfig) -> bool:
    """Whether a running coordinator is connected to the database of the jobs. Only PostgreSQL can tell."""
    with _connected(config.database_url, JOBS, writes=False) as connection:
        return connection.dialect.name == "postgresql" and bool(connection.exec_driver_sql(_OTHER_SESSIONS).scalar())


@contextmanager
def _connected(url: str, member: str, *, writes: bool) -> Iterator[Connection]:
    engine = make_engine(url, needs_primary=writes)
    file = database_file(engine)
    if file is not None and not file.exists():
        if writes:  # these would damage a new file
            for ending in ("-wal", "-shm"):
                file.with_name(file.name + ending).unlink(missing_ok=True)
        else:  # connecting would create it
            engine = make_engine("sqlite://")
    unhurried = writing(engine, lock_key("keyquorum coordinator"), patient=True) if writes else patient(engine)
    try:
        with unhurried.begin() as connection:
            yield connection
    except DBAPIError as error:
        # The error of a statement can repeat its values.
        cause = str(error.orig).partition("\n")[0][:200]
        step = "Correct that, and repeat the command. Move a damaged file away first."
        raise UnavailableError(Reason.STORAGE, f"can't use the {member}", actual=cause, next_step=step) from None
    finally:
        engine.dispose()


def _tables(connection: Connection, member: str) -> list[Table]:
    """As the database has them, which can be at an earlier revision. Each comes after those that it refers to."""
    found = MetaData()
    if names := _names(connection, member):
        found.reflect(connection, only=sorted(names))
    return found.sorted_tables


def _names(connection: Connection, member: str) -> set[str]:
    """The member's tables. All three members, and other programs too, can share one database."""
    present = set(inspect(connection).get_table_names())
    if member != JOBS:
        return present & _LEDGER[member].tables.keys()
    revision = migrations.revision_of(connection)
    return present & migrations.tables_at(revision) if revision else set()


def _continue_sequences(connection: Connection, tables: Iterable[Table]) -> None:
    for table in tables:
        if (column := table.autoincrement_column) is not None:
            sequence = func.pg_get_serial_sequence(table.name, column.name)
            connection.execute(select(func.setval(sequence, func.max(column))))
