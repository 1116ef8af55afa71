"""The database with leaves that are not in tiles yet, the request ids, and the tree's right edge at the last tile.

A leaf is durable here before a checkpoint covers it. The stored leaves have the numbers ``tiled`` … ``head`` - 1
without a gap: ``append`` is one transaction, and begins exactly where the previous one ended, even on another machine.
Leaves are deleted when the object store has their tiles. Request ids keep a leaf from being written twice. Those of
releases expire, because custodians accept a release only in its first minutes.

Each log has its own database: a SQLite file, or PostgreSQL. On PostgreSQL, an advisory lock keeps coordinators from
doing the same work twice. The log's safety does not depend on this lock, but on the primary key here and on the
compare-and-swap in the checkpoint store.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from sqlalchemy import BigInteger, Connection, Integer, LargeBinary, String, delete, func, insert, select, text, update
from sqlalchemy.exc import DBAPIError, IntegrityError, OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from keyquorum_coordinator.ledger.stores.sql_store import SqlStore
from keyquorum_coordinator.storage.engine import lock_key
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, insert_all, marks, plain_transaction, single_query
from keyquorum_core.errors import Reason, StateError

FORMAT = 1
_IDS_PER_QUERY = 500
_LOCK_WAIT_MS = 2000
RELEASE_PREFIX = b"release:"
_KEPT_RELEASES = 1 << 16
"""The id of a release expires when so many leaves follow it."""
_EXPIRE_EVERY = 4096
_EXPIRE = (
    "DELETE FROM ledger_requests WHERE request_id IN (SELECT request_id FROM ledger_requests"  # noqa: S608
    f" WHERE request_id > :first AND request_id < :last AND number < :before LIMIT {8 * _EXPIRE_EVERY})"
)
_SERVER = "pg_postmaster_start_time()::text"
_ADD_LEAF = "INSERT INTO ledger_leaves (number, leaf) VALUES {}"
_ADD_REQUEST = "INSERT INTO ledger_requests (request_id, number) VALUES {}"
_FIND = "SELECT request_id, number FROM ledger_requests WHERE request_id IN ({})"
# Earlier releases could store a row below ``tiled``. It is no leaf of the log, so no query may count it.
_END = "SELECT coalesce((SELECT max(number) + 1 FROM ledger_leaves WHERE number >= tiled), tiled) FROM ledger_log"
_LEAVES = (
    "SELECT leaf FROM ledger_leaves WHERE number >= ? AND number < ?"
    " AND number >= (SELECT min(tiled) FROM ledger_log) ORDER BY number"
)


class LedgerBase(DeclarativeBase):
    """The log's tables. Only ``ledger init`` creates them; they have no migrations."""


class LogRow(LedgerBase):
    """The log. ``tiled`` is the number of leaves in full tiles.

    ``checkpointed`` is the size of the checkpoint when the last leaves were written. It shows whether the checkpoint
    store was rolled back."""

    __tablename__ = "ledger_log"

    origin: Mapped[str] = mapped_column(String(255), primary_key=True)
    format: Mapped[int] = mapped_column(Integer)
    tiled: Mapped[int] = mapped_column(BigInteger)
    checkpointed: Mapped[int] = mapped_column(BigInteger)


class LedgerEntryRow(LedgerBase):
    __tablename__ = "ledger_leaves"

    number: Mapped[int] = mapped_column(
        BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=False
    )
    leaf: Mapped[bytes] = mapped_column(LargeBinary)


class RequestIdRow(LedgerBase):
    __tablename__ = "ledger_requests"

    request_id: Mapped[bytes] = mapped_column(LargeBinary(64), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger)


class EdgeRow(LedgerBase):
    """A partial tile of level 1 or above, in the tree of the first ``tiled`` leaves."""

    __tablename__ = "ledger_edge"

    level: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    hashes: Mapped[bytes] = mapped_column(LargeBinary)


class _LogRow(NamedTuple):
    origin: str
    format: int
    tiled: int
    checkpointed: int


class MovedError(Exception):
    """Another coordinator has written leaves. Nothing was changed; load the latest state and try again."""


@dataclass(frozen=True, slots=True)
class StoredEntries:
    """The content of the store: leaves ``tiled`` … ``head`` - 1, and the edge of the tree of ``tiled`` leaves.

    ``edge`` has the concatenated hashes of each level from 1."""

    tiled: int
    head: int
    checkpointed: int
    edge: dict[int, bytes]


class EntryStore(SqlStore):
    """The leaf store. Methods block, and at most one thread may write. Raises :class:`UnavailableError`
    (``STORAGE``)."""

    def __init__(self, url: str, origin: str) -> None:
        """Raises :class:`MalformedError` for an unusable URL. Does not open the database yet."""
        super().__init__(url, origin, "the ledger's database")
        self._lock_key = lock_key(f"keyquorum ledger {origin}")

    # -- making -------------------------------------------------------------------------------------------------------

    def create(self) -> bool:
        """Create the log's tables and its row. Returns False if the log exists. Only ``ledger init`` calls this."""
        with self._errors(), self._create_engine.begin() as connection:
            LedgerBase.metadata.create_all(connection)
            if self._log(connection) is not None:
                return False
            connection.execute(insert(LogRow).values(origin=self._origin, format=FORMAT, tiled=0, checkpointed=0))
        return True

    def check(self) -> None:
        """Check that the database has this log in this format. Raises :class:`StateError` (``NOT_FOUND``,
        ``STATE``)."""
        self._check_file()
        with self._errors(), self._engine.begin() as connection:
            if not self._engine.dialect.has_table(connection, LogRow.__tablename__):
                raise self._absent()
            if self._log(connection) is None:
                raise self._absent()

    # -- reading ------------------------------------------------------------------------------------------------------

    def stored(self) -> StoredEntries:
        """A consistent view. Raises :class:`StateError`: ``NOT_FOUND``, or ``STATE`` if leaves are missing."""
        self._check_file()
        with self._errors(), self._engine.begin() as connection:
            row = self._log(connection)
            if row is None:
                raise self._absent()
            count, first, last = connection.execute(
                select(func.count(), func.min(LedgerEntryRow.number), func.max(LedgerEntryRow.number)).where(
                    LedgerEntryRow.number >= row.tiled
                )
            ).one()
            edge = {level: bytes(hashes) for level, hashes in connection.execute(select(EdgeRow.level, EdgeRow.hashes))}
        head = row.tiled + count
        if count and (first, last) != (row.tiled, head - 1):
            raise StateError(
                Reason.STATE,
                "entries are missing in the ledger's database",
                expected=f"entries {row.tiled}…{head - 1}",
                actual=f"{count} entries from {first} to {last}",
                next_step="Restore the database from its latest backup. Don't serve this version",
            )
        return StoredEntries(row.tiled, head, row.checkpointed, edge)

    def leaves(self, first: int, last: int) -> list[bytes]:
        """Leaves ``first`` … ``last`` - 1. Leaves that are already in tiles, or not written yet, are left out."""
        with self._errors(), single_query(self._engine) as connection:
            return [bytes(leaf) for (leaf,) in connection.execute(_LEAVES, (first, last)).fetchall()]

    def number_of(self, request_id: bytes) -> int | None:
        """The number of the leaf with this request id. None if there is none."""
        with self._errors(), single_query(self._engine) as connection:
            return self._find(connection, [request_id]).get(request_id)

    # -- writing ------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def exclusive(self) -> Iterator[str]:
        """On PostgreSQL, wait up to 2 s until no other coordinator writes to this log. It is safe to continue without
        the lock, for example if its holder hangs, and safe to lose it. Yields :meth:`server`."""
        if self._engine.dialect.name != "postgresql":
            yield ""
            return
        with self._errors(), self._engine.connect() as connection:
            lock_timeout = f"set_config('lock_timeout', '{_LOCK_WAIT_MS}', true)"
            _, server = connection.exec_driver_sql(f"SELECT {lock_timeout}, {_SERVER}").one()
            with contextlib.suppress(OperationalError):
                # The lock belongs to this transaction, not to the session, which PgBouncer can give to others.
                connection.exec_driver_sql(f"SELECT pg_advisory_xact_lock({self._lock_key})")
            try:
                yield str(server)
            finally:
                # The session may have ended, and with it the lock.
                with contextlib.suppress(DBAPIError):
                    connection.rollback()

    def server(self) -> str:
        """When the database server was started, as a text. Another value can mean another version of the database:
        a restored backup, or a replica that took over. Empty for SQLite, whose file belongs to this coordinator."""
        if self._engine.dialect.name != "postgresql":
            return ""
        with self._errors(), single_query(self._engine) as connection:
            return str(connection.execute(f"SELECT {_SERVER}").fetchall()[0][0])

    def adopt(self, head: int, leaves: Sequence[bytes], request_ids: Sequence[bytes | None]) -> None:
        """Store leaves that were lost, in one transaction, with their request ids as far as they are known. Raises
        :class:`MovedError` unless the log ends at ``head``."""
        try:
            with self._errors(), plain_transaction(self._write_engine) as connection:
                self._check_head(connection, head)
                numbers = {name: number for number, name in enumerate(request_ids, head) if name is not None}
                for known in self._find(connection, list(numbers)):
                    del numbers[known]
                insert_all(connection, _ADD_LEAF, list(enumerate(leaves, head)))
                insert_all(connection, _ADD_REQUEST, list(numbers.items()))
                self._check_not_tiled(connection, head)
        except IntegrityError:  # another coordinator adopts the same leaves
            raise MovedError from None

    def append(self, head: int, checkpointed: int, requests: Sequence[tuple[bytes, bytes]]) -> list[int]:
        """Store new leaves in one transaction. Returns the number of each (request id, leaf), in order.

        A known request id keeps its number, even if the leaf differs: the caller must compare the leaf. The others get
        the numbers ``head``, ``head`` + 1, … and are durable when this returns. Raises :class:`MovedError` unless the
        log ends at ``head``.
        """
        try:
            with self._errors(), plain_transaction(self._write_engine) as connection:
                known = self._find(connection, [request_id for request_id, _ in requests])
                if any(number >= head for number in known.values()):
                    raise MovedError
                new: dict[bytes, tuple[int, bytes]] = {}
                for request_id, leaf in requests:
                    if request_id not in known and request_id not in new:
                        new[request_id] = (head + len(new), leaf)
                if new:
                    self._check_head(connection, head)
                    insert_all(connection, _ADD_LEAF, list(new.values()))
                    insert_all(connection, _ADD_REQUEST, [(name, number) for name, (number, _) in new.items()])
                    connection.execute("UPDATE ledger_log SET checkpointed = ?", (checkpointed,))
                    self._check_not_tiled(connection, head)
        except IntegrityError:  # another sequencer wrote at the same time, and was faster
            raise MovedError from None
        return [known[request_id] if request_id in known else new[request_id][0] for request_id, _ in requests]

    def retire(self, old: int, tiled: int, edge: dict[int, bytes]) -> None:
        """Delete leaves ``old`` … ``tiled`` - 1, which are in tiles now. Raises :class:`MovedError` unless the tiles
        ended at ``old``."""
        with self._errors(), self._write_engine.begin() as connection:
            done = connection.execute(update(LogRow).where(LogRow.tiled == old).values(tiled=tiled))
            if done.rowcount != 1:
                raise MovedError
            connection.execute(delete(LedgerEntryRow).where(LedgerEntryRow.number < tiled))
            if tiled // _EXPIRE_EVERY > old // _EXPIRE_EVERY and tiled > _KEPT_RELEASES:
                ids = {"first": RELEASE_PREFIX, "last": RELEASE_PREFIX + b"\xff" * 33}
                connection.execute(text(_EXPIRE), {**ids, "before": tiled - _KEPT_RELEASES})
            connection.execute(delete(EdgeRow))
            if edge:
                connection.execute(
                    insert(EdgeRow), [{"level": level, "hashes": hashes} for level, hashes in edge.items()]
                )

    # -- inside -------------------------------------------------------------------------------------------------------

    def _check_head(self, connection: SqlTransaction, head: int) -> None:
        # On PostgreSQL, another coordinator can write too, for example one that has lost its lock.
        ((end,),) = connection.execute(_END).fetchall()
        if end != head:
            raise MovedError

    def _check_not_tiled(self, connection: SqlTransaction, head: int) -> None:
        """Call this after the insert. The primary key does not protect a place whose leaf has moved into a tile."""
        if connection.execute("SELECT 1 FROM ledger_log WHERE tiled > ?", (head,)).fetchall():
            raise MovedError

    def _find(self, connection: SqlTransaction, request_ids: Sequence[bytes]) -> dict[bytes, int]:
        found: dict[bytes, int] = {}
        for start in range(0, len(request_ids), _IDS_PER_QUERY):
            some = request_ids[start : start + _IDS_PER_QUERY]
            rows = connection.execute(_FIND.format(marks(len(some))), tuple(some)).fetchall()
            found.update({bytes(request_id): number for request_id, number in rows})
        return found

    def _log(self, connection: Connection) -> _LogRow | None:
        query = select(LogRow.origin, LogRow.format, LogRow.tiled, LogRow.checkpointed)
        rows = [_LogRow(*row) for row in connection.execute(query)]
        if not rows:
            return None
        row = rows[0]
        if len(rows) != 1 or row.origin != self._origin or row.format != FORMAT:
            raise StateError(
                Reason.STATE,
                "the ledger's database belongs to another log or another version of keyquorum-coordinator",
                expected=f"log {self._origin}, format {FORMAT}",
                actual=", ".join(f"log {each.origin}, format {each.format}" for each in rows)[:400],
                next_step="Check ledger_database and log_key in coordinator.toml",
            )
        return row

    def _check_file(self) -> None:
        if not self._has_file():
            raise self._absent()

    @staticmethod
    def _absent() -> StateError:
        return StateError(
            Reason.NOT_FOUND,
            "the ledger's database is missing",
            expected="the database that `keyquorum-coordinator ledger init` created",
            next_step="Restore it from its latest backup. Only if the log never had an entry, create it again: "
            "keyquorum-coordinator ledger init",
        )
