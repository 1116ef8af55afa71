"""The reserve of key slots: slots whose keys were confirmed while enough custodians answered. It contains no secrets.

Invariant: a slot is handed out once. A transaction marks it as used before any caller gets it, so neither another
process with the same state folder nor a restart after a crash can get it again.
"""

from __future__ import annotations

import logging
import sqlite3
import struct
import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.release.reserve_copy import ENTRY
from keyquorum_core.release.slots import MAX_SLOTS, SlotScope

Entry = tuple[bytes, bytes]
"""A ticket, and the key check of its slot."""

_LOG: Final = logging.getLogger("keyquorum")
_FILE: Final = "slots.sqlite"
_LOCK_SECONDS: Final = 30
_RELEASE_4_HEAD: Final = struct.Struct(">32sQ")
_TABLES: Final = (
    "CREATE TABLE IF NOT EXISTS reserves (id INTEGER PRIMARY KEY, made_for BLOB NOT NULL UNIQUE, scope BLOB NOT NULL,"
    " key_id TEXT NOT NULL, name TEXT NOT NULL, epoch INTEGER NOT NULL, filled INTEGER NOT NULL DEFAULT 0)",
    "CREATE TABLE IF NOT EXISTS slots (reserve INTEGER NOT NULL, ticket BLOB NOT NULL, key_check BLOB NOT NULL,"
    " used INTEGER NOT NULL DEFAULT 0, PRIMARY KEY (reserve, ticket)) WITHOUT ROWID",
)


@dataclass(frozen=True, slots=True)
class Level:
    """How many unused slots a reserve has left, of the ``size`` that it had when it was last filled."""

    key_id: str
    name: str
    epoch: int
    left: int
    size: int


class SlotReserve:
    """One reserve in the state folder's database. The methods block, and any thread may call them.

    ``made_for`` is a digest of all that the slots depend on. A damaged entry gives no wrong key, because a key must
    match its check. If the database cannot be written, its slots are not used, and a reserve in memory replaces it.
    """

    def __init__(self, state_dir: Path, scope: SlotScope, epoch: int, made_for: bytes) -> None:
        self._state_dir = state_dir
        self._scope = scope
        self._epoch = epoch
        self._lock = threading.Lock()
        self._in_memory: sqlite3.Connection | None = None
        self.made_for = made_for
        self.left = 0
        """The number of unused slots after this object's last transaction."""
        self.size = 0
        """The number of slots after the last fill. It is 0 in a state folder that is new or was lost."""
        self.has_had_slots = False
        self.refresh()

    def refresh(self) -> None:
        """Update the counts, which other processes may have changed."""
        self._transaction(lambda database, reserve: None)

    def fill(self, entries: Iterable[Entry], size: int) -> None:
        """Add newly confirmed slots, until ``size`` are unused. The reserves of earlier epochs are deleted."""
        given = list(entries)

        def work(database: sqlite3.Connection, reserve: int) -> None:
            _insert(database, reserve, given[: max(0, size - _unused(database, reserve))])
            database.execute("DELETE FROM slots WHERE reserve = ? AND used", (reserve,))
            database.execute("UPDATE reserves SET filled = ? WHERE id = ?", (_unused(database, reserve), reserve))
            database.execute("DELETE FROM reserves WHERE scope = ? AND epoch < ?", (self._scope.digest, self._epoch))
            database.execute("DELETE FROM slots WHERE reserve NOT IN (SELECT id FROM reserves)")

        self._transaction(work)

    def adopt(self, entries: Iterable[Entry]) -> None:
        """Add slots from the coordinator's copy. A slot that this state folder has already used stays used."""
        given = list(entries)
        self._transaction(lambda database, reserve: _insert(database, reserve, given))

    def adopt_from_release_4(self) -> None:
        """Take over the file of release 0.4 or earlier, unless a process has used its slots, which it did in turn."""
        path = self._state_dir / "slots" / self._scope.digest.hex()[:32]
        try:
            with path.open("rb") as file:
                data = file.read(_RELEASE_4_HEAD.size + MAX_SLOTS * ENTRY.size)
            if _RELEASE_4_HEAD.unpack_from(data) != (self.made_for, 0):
                return
            entries = list(ENTRY.iter_unpack(data[_RELEASE_4_HEAD.size :]))
            path.unlink()  # only one process succeeds
        except (OSError, struct.error):
            return
        self.adopt(entries)

    def known(self) -> set[bytes]:
        """The tickets of all slots here, whether they are used or not."""
        query = "SELECT ticket FROM slots WHERE reserve = ?"
        return self._transaction(lambda database, reserve: {row[0] for row in database.execute(query, (reserve,))})

    def take(self, count: int) -> list[Entry]:
        """Mark up to ``count`` slots as used, and return them once that is on the disk."""

        def work(database: sqlite3.Connection, reserve: int) -> list[Entry]:
            query = "SELECT ticket, key_check FROM slots WHERE reserve = ? AND NOT used LIMIT ?"
            entries: list[Entry] = database.execute(query, (reserve, count)).fetchall()
            _set_used(database, reserve, entries, used=True)
            return entries

        return self._transaction(work)

    def give_back(self, entries: Iterable[Entry]) -> None:
        """Undo :meth:`take` for slots whose keys the caller never got."""
        given = list(entries)
        self._transaction(lambda database, reserve: _set_used(database, reserve, given, used=False))

    def _transaction[T](self, work: Callable[[sqlite3.Connection, int], T]) -> T:
        """Raises ``STORAGE`` if another process keeps the database locked."""
        with self._lock:
            if self._in_memory is None:
                try:
                    return self._on_disk(work)
                except (OSError, sqlite3.Error) as error:
                    path = self._state_dir / _FILE
                    if _code(error) == sqlite3.SQLITE_BUSY:
                        raise UnavailableError(Reason.STORAGE, f"another process keeps {path} locked") from None
                    _LOG.warning("warning: %s cannot be written (%s), so key slots are kept in memory.", path, error)
                    self._in_memory = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
                    weakref.finalize(self, self._in_memory.close)
            return self._commit(self._in_memory, work)

    def _on_disk[T](self, work: Callable[[sqlite3.Connection, int], T]) -> T:
        def attempt() -> T:
            with closing(sqlite3.connect(path, timeout=_LOCK_SECONDS, isolation_level=None)) as database:
                database.execute("PRAGMA synchronous = EXTRA")  # a power failure must not undo a commit
                return self._commit(database, work)

        path = self._state_dir / _FILE
        self._state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            return attempt()
        except sqlite3.DatabaseError as error:
            if _code(error) not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                raise
        _LOG.warning("warning: %s is damaged, so its key slots are discarded.", path)
        path.unlink(missing_ok=True)
        return attempt()

    def _commit[T](self, database: sqlite3.Connection, work: Callable[[sqlite3.Connection, int], T]) -> T:
        scope = self._scope
        with database:
            database.execute("BEGIN IMMEDIATE")
            for table in _TABLES:
                database.execute(table)
            database.execute(
                "INSERT OR IGNORE INTO reserves (made_for, scope, key_id, name, epoch) VALUES (?, ?, ?, ?, ?)",
                (self.made_for, scope.digest, scope.key_id, scope.name, self._epoch),
            )
            (reserve,) = database.execute("SELECT id FROM reserves WHERE made_for = ?", (self.made_for,)).fetchone()
            result = work(database, reserve)
            left, total, size = database.execute(
                "SELECT count(nullif(used, 1)), count(*), (SELECT filled FROM reserves WHERE id = :id)"
                " FROM slots WHERE reserve = :id",
                {"id": reserve},
            ).fetchone()
        self.left = left
        self.size = size
        self.has_had_slots = total > 0
        return result


def levels(state_dir: Path) -> list[Level]:
    """The reserves in this state folder that have been filled, the lowest first. This changes nothing, and blocks."""
    query = (
        "SELECT key_id, name, epoch, (SELECT count(*) FROM slots WHERE reserve = id AND NOT used) AS unused, filled"
        " FROM reserves WHERE filled ORDER BY unused, key_id, name"
    )
    address = f"{(state_dir / _FILE).absolute().as_uri()}?mode=ro"
    with suppress(sqlite3.Error), closing(sqlite3.connect(address, uri=True)) as database:
        return [Level(*row) for row in database.execute(query)]
    return []


def _code(error: Exception) -> int:
    """SQLite's primary result code, or 0."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _unused(database: sqlite3.Connection, reserve: int) -> int:
    return int(database.execute("SELECT count(*) FROM slots WHERE reserve = ? AND NOT used", (reserve,)).fetchone()[0])


def _insert(database: sqlite3.Connection, reserve: int, entries: Iterable[Entry]) -> None:
    rows = [(reserve, ticket, check) for ticket, check in entries]
    database.executemany("INSERT OR IGNORE INTO slots (reserve, ticket, key_check) VALUES (?, ?, ?)", rows)


def _set_used(database: sqlite3.Connection, reserve: int, entries: Iterable[Entry], *, used: bool) -> None:
    rows = [(used, reserve, ticket) for ticket, _ in entries]
    database.executemany("UPDATE slots SET used = ? WHERE reserve = ? AND ticket = ?", rows)
