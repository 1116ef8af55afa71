"""The things that outlast the database, and the rows of each. Call each function inside a transaction.

Invariant: a transaction that changes a thing also calls :func:`changed`. :mod:`.records` then writes it to the store.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Final, NamedTuple

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    ColumnElement,
    Integer,
    LargeBinary,
    String,
    Table,
    delete,
    insert,
    select,
)
from sqlalchemy.orm import Mapped, Session

from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.jobs.stored.gpu_tables import GpuDayRow
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.services.tables import ServiceHeaderRow, ServiceLogRow, ServiceRow
from keyquorum_coordinator.sharing.review_tables import GrantRequestRow, HeldRow, MailboxRow
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import (
    ArtifactPartRow,
    ArtifactRow,
    Base,
    BulletinRow,
    EventRow,
    JobRow,
    KeyRow,
    LogPieceRow,
    ReceiptRow,
    ReleaseRow,
    RosterRow,
    TelemetryRow,
)
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, within
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.blocks.records import Row, Value

Tables = Mapping[str, Sequence[Row]]
_CHANGED: Final = "INSERT INTO records (kind, id, number, settled) VALUES (?, ?, 0, ?) ON CONFLICT DO NOTHING"
_COUNTER: Final = TelemetryRow.__table__.c.number
"""Each database numbers these rows by itself, so a record has only their order."""


@dataclass(frozen=True)
class DurableKind:
    """``key`` is the column that has a thing's id in each of its tables. The first table has one row for the thing,
    and each other one refers only to tables before it."""

    name: str
    key: str
    rows: tuple[type[Base], ...]

    @cached_property
    def tables(self) -> dict[str, Table]:
        return {each.__tablename__: Base.metadata.tables[each.__tablename__] for each in self.rows}

    @property
    def main(self) -> Table:
        return self.tables[self.rows[0].__tablename__]


class Thing(NamedTuple):
    kind: DurableKind
    id: str


CHANGE: Final = DurableKind("change", "content_sha256", (ChangeRow,))
ROSTER: Final = DurableKind("roster", "digest", (RosterRow,))
POLICY: Final = DurableKind("policy", "kind", (BulletinRow,))
"""The coordinator's own policy, or a list that it reads. The revocations in the same table come from the ledger."""
EPOCH: Final = DurableKind("epoch", "ceremony_id", (KeyRow,))
DATA_SET: Final = DurableKind("data-set", "digest", (DataSetRow, ServiceHeaderRow))
GRANT: Final = DurableKind("grant", "grant_id", (GrantRow,))
SERVICE: Final = DurableKind("service", "service_id", (ServiceRow, ServiceLogRow))
JOB: Final = DurableKind(
    "job",
    "job_id",
    (
        JobRow,
        EventRow,
        ArtifactRow,
        ArtifactPartRow,
        ReleaseRow,
        ReceiptRow,
        RankRow,
        HeldRow,
        TelemetryRow,
        LogPieceRow,
    ),
)
MAILBOX: Final = DurableKind("mailbox", "owner", (MailboxRow,))
REQUEST: Final = DurableKind("request", "request_id", (GrantRequestRow,))
GPU_DAY: Final = DurableKind("gpu-day", "day_id", (GpuDayRow,))
KINDS: Final = {
    each.name: each
    for each in (CHANGE, ROSTER, POLICY, EPOCH, DATA_SET, GRANT, SERVICE, JOB, MAILBOX, REQUEST, GPU_DAY)
}


def changed(transaction: Session | SqlTransaction, kind: DurableKind, own_id: str) -> None:
    """Note that the thing needs a new record."""
    database = within(transaction) if isinstance(transaction, Session) else transaction
    database.execute(_CHANGED, (kind.name, own_id, False))


def rows_of(session: Session, thing: Thing) -> Tables:
    """The thing's rows by table. Empty if it does not exist."""
    database = within(session)
    tables = {}
    for name, table in thing.kind.tables.items():
        columns = _columns(table)
        found = database.execute(_selection(table, thing.kind.key), (thing.id,)).fetchall()
        if found:
            tables[name] = [dict(zip(columns, map(_typed, columns.values(), row), strict=True)) for row in found]
        elif table is thing.kind.main:
            break
    return tables


def check_rows(thing: Thing, tables: Tables) -> None:
    """Raises :class:`MalformedError` unless these rows fit their tables, and all belong to the thing."""
    kind = thing.kind
    if tables and (len(tables.get(kind.main.name, ())) != 1 or not tables.keys() <= kind.tables.keys()):
        raise MalformedError(Reason.MALFORMED, f"the record does not have the tables of one {kind.name}")
    for name, rows in tables.items():
        columns = _columns(kind.tables[name])
        for row in rows:
            if row.keys() != columns.keys() or not all(_fits(columns[each], row[each]) for each in row):
                raise MalformedError(Reason.MALFORMED, f"a row of the record does not fit the table {name}")
            if row[kind.key] != thing.id:
                raise MalformedError(Reason.MALFORMED, f"the record has a row of another {kind.name}")


def replace_rows(session: Session, thing: Thing, tables: Tables) -> None:
    """Give the thing exactly these rows, which have passed :func:`check_rows`."""
    delete_rows(session, thing)
    for name, table in thing.kind.tables.items():
        if name in tables:
            session.execute(insert(table), tables[name])


def delete_all(session: Session, kind: DurableKind, *where: ColumnElement[bool] | Mapped[bool]) -> None:
    """Delete the things whose first row fits, and note that they have changed."""
    for own_id in session.scalars(select(kind.main.c[kind.key]).where(*where)).all():
        delete_rows(session, Thing(kind, own_id))
        changed(session, kind, own_id)


def delete_rows(session: Session, thing: Thing) -> None:
    for table in reversed(thing.kind.tables.values()):
        session.execute(delete(table).where(table.c[thing.kind.key] == thing.id))


@cache
def _columns(table: Table) -> dict[str, Column[object]]:
    return {each.name: each for each in table.columns if each is not _COUNTER}


@cache
def _selection(table: Table, key: str) -> str:
    names = ", ".join(f'"{each}"' for each in _columns(table))
    order = ", ".join(f'"{each.name}"' for each in table.primary_key)
    return f'SELECT {names} FROM {table.name} WHERE "{key}" = ? ORDER BY {order}'  # noqa: S608 - from the schema


def _typed(column: Column[object], value: Value) -> Value:
    """SQLite has no booleans."""
    return bool(value) if value is not None and isinstance(column.type, Boolean) else value


def _fits(column: Column[object], value: Value) -> bool:
    wanted: object = column.type
    if value is None:
        return bool(column.nullable)
    if isinstance(value, bool):
        return isinstance(wanted, Boolean)
    if isinstance(value, int):
        return isinstance(wanted, BigInteger) or (isinstance(wanted, Integer) and abs(value) < 2**31)
    if isinstance(value, str):
        return isinstance(wanted, String) and len(value) <= (wanted.length or len(value)) and _is_storable(value)
    return isinstance(wanted, LargeBinary)


def _is_storable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
