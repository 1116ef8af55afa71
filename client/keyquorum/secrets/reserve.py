"""The reserve of key slots: slots whose keys were confirmed while enough custodians answered. It contains no secrets.

Invariant: a slot is handed out once. A transaction marks it as used before any caller gets it, so neither another
process with the same state folder nor a restart after a crash can get it again. A copy of the database in another file
counts all its slots as used. Copies that cannot tell, such as a disk's snapshot, are the job of ``reserve_marks``.
"""

from __future__ import annotations

import logging
import os
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.release.slots import SlotScope

Entry = tuple[bytes, bytes]
"""A ticket, and the key check of its slot."""

_LOG: Final = logging.getLogger("keyquorum")
_FILE: Final = "slots.sqlite"
_LOCK_SECONDS: Final = 30
# The tables of release 0.5 are ignored, because nothing shows whether a copy has used their slots.
_TABLES: Final = (
    "CREATE TABLE IF NOT EXISTS queues (id INTEGER PRIMARY KEY, made_for BLOB NOT NULL UNIQUE, scope BLOB NOT NULL,"
    " key_id TEXT NOT NULL, name TEXT NOT NULL, epoch INTEGER NOT NULL, filled INTEGER NOT NULL DEFAULT 0,"
    " reserve_id BLOB NOT NULL, inode TEXT NOT NULL, last INTEGER NOT NULL DEFAULT 0, mark INTEGER NOT NULL DEFAULT 0)",
    "CREATE TABLE IF NOT EXISTS queued (queue INTEGER NOT NULL, ticket BLOB NOT NULL, key_check BLOB NOT NULL,"
    " number INTEGER, PRIMARY KEY (queue, ticket)) WITHOUT ROWID",
)
"""``last`` is the highest number that a slot has had. A slot is used if it has no number, or one up to ``mark``."""
_UNUSED: Final = "FROM queued JOIN queues ON id = queue WHERE id = ? AND number > mark"


@dataclass(frozen=True, slots=True)
class SlotOffer:
    """The next unused slots of the reserve ``reserve_id``. ``last`` is the highest of their numbers."""

    reserve_id: bytes
    entries: list[Entry]
    last: int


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
            _append(database, reserve, given[: max(0, size - _unused(database, reserve))])
            (mark,) = database.execute("SELECT mark FROM queues WHERE id = ?", (reserve,)).fetchone()
            database.execute("DELETE FROM queued WHERE queue = ? AND coalesce(number, 0) <= ?", (reserve, mark))
            database.execute("UPDATE queues SET filled = ? WHERE id = ?", (_unused(database, reserve), reserve))
            database.execute("DELETE FROM queues WHERE scope = ? AND epoch < ?", (self._scope.digest, self._epoch))
            database.execute("DELETE FROM queued WHERE queue NOT IN (SELECT id FROM queues)")

        self._transaction(work)

    def take_spare(self, entries: Iterable[Entry]) -> list[Entry]:
        """Record slots from the coordinator's copy as used, and return those that this state folder did not know."""
        given = list(entries)
        insert = "INSERT OR IGNORE INTO queued (queue, ticket, key_check) VALUES (?, ?, ?)"
        return self._transaction(
            lambda database, reserve: [entry for entry in given if database.execute(insert, (reserve, *entry)).rowcount]
        )

    def known(self) -> set[bytes]:
        """The tickets of all slots here, whether they are used or not."""
        query = "SELECT ticket FROM queued WHERE queue = ?"
        return self._transaction(lambda database, reserve: {row[0] for row in database.execute(query, (reserve,))})

    def offer(self, count: int, mark_of: Callable[[bytes], int | None]) -> SlotOffer:
        """Up to ``count`` slots for :meth:`take`. ``mark_of`` gives the number up to which any copy of a reserve has
        used slots, or None if that is unknown."""

        def work(database: sqlite3.Connection, reserve: int) -> SlotOffer:
            (reserve_id,) = database.execute("SELECT reserve_id FROM queues WHERE id = ?", (reserve,)).fetchone()
            if (mark := mark_of(reserve_id)) is None:
                _discard(database, reserve)
            else:
                _raise_mark(database, reserve, mark)
            query = f"SELECT ticket, key_check, number {_UNUSED} ORDER BY number LIMIT ?"
            rows = database.execute(query, (reserve, count)).fetchall()
            return SlotOffer(reserve_id, [(ticket, check) for ticket, check, _ in rows], rows[-1][2] if rows else 0)

        return self._transaction(work)

    def take(self, offer: SlotOffer) -> list[Entry]:
        """Mark the offered slots as used. Returns those that no other process took, once that is on the disk."""

        def work(database: sqlite3.Connection, reserve: int) -> list[Entry]:
            # A slot that was taken and given back since the offer has a higher number.
            use = "UPDATE queued SET number = NULL WHERE queue = ? AND ticket = ? AND number <= ?"
            return [entry for entry in offer.entries if database.execute(use, (reserve, entry[0], offer.last)).rowcount]

        return self._transaction(work)

    def give_back(self, entries: Iterable[Entry]) -> None:
        """Return slots whose keys the caller never got. They get new numbers, because the mark has passed the old."""
        given = list(entries)
        self._transaction(lambda database, reserve: _append(database, reserve, given))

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
            return self._commit(self._in_memory, "", work)

    def _on_disk[T](self, work: Callable[[sqlite3.Connection, int], T]) -> T:
        def attempt() -> T:
            with closing(sqlite3.connect(path, timeout=_LOCK_SECONDS, isolation_level=None)) as database:
                database.execute("PRAGMA synchronous = EXTRA")  # a power failure must not undo a commit
                return self._commit(database, _inode(path), work)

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

    def _commit[T](self, database: sqlite3.Connection, inode: str, work: Callable[[sqlite3.Connection, int], T]) -> T:
        scope = self._scope
        with database:
            database.execute("BEGIN IMMEDIATE")
            for table in _TABLES:
                database.execute(table)
            database.execute(
                "INSERT OR IGNORE INTO queues (made_for, scope, key_id, name, epoch, reserve_id, inode)"
                " VALUES (?, ?, ?, ?, ?, ?, ?)",
                (self.made_for, scope.digest, scope.key_id, scope.name, self._epoch, _new_id(), inode),
            )
            query = "SELECT id, inode FROM queues WHERE made_for = ?"
            reserve, made_in = database.execute(query, (self.made_for,)).fetchone()
            # The original of a copied file goes on using these slots.
            if made_in != inode:
                _discard(database, reserve)
                database.execute("UPDATE queues SET inode = ? WHERE id = ?", (inode, reserve))
            result = work(database, reserve)
            left = _unused(database, reserve)
            query = "SELECT filled, (SELECT count(*) FROM queued WHERE queue = id) FROM queues WHERE id = ?"
            size, total = database.execute(query, (reserve,)).fetchone()
        self.left = left
        self.size = size
        self.has_had_slots = total > 0
        return result


def levels(state_dir: Path) -> list[Level]:
    """The reserves in this state folder that have been filled, the lowest first. This changes nothing, and blocks."""
    query = (
        "SELECT key_id, name, epoch, (SELECT count(*) FROM queued WHERE queue = id AND number > mark) AS unused, filled"
        " FROM queues WHERE filled AND inode = ? ORDER BY unused, key_id, name"
    )
    path = (state_dir / _FILE).absolute()
    with suppress(OSError, sqlite3.Error), closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as database:
        return [Level(*row) for row in database.execute(query, (_inode(path),))]
    return []


def _code(error: Exception) -> int:
    """SQLite's primary result code, or 0."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _inode(path: Path) -> str:
    """Without the device, whose number can change at each boot."""
    return str(path.stat().st_ino)


def _new_id() -> bytes:
    """The ids of newer reserves sort later."""
    return int(time.time()).to_bytes(6) + os.urandom(10)


def _unused(database: sqlite3.Connection, reserve: int) -> int:
    return int(database.execute(f"SELECT count(*) {_UNUSED}", (reserve,)).fetchone()[0])


def _append(database: sqlite3.Connection, reserve: int, entries: list[Entry]) -> None:
    (last,) = database.execute("SELECT max(last, mark) FROM queues WHERE id = ?", (reserve,)).fetchone()
    rows = [(reserve, *entry, number) for number, entry in enumerate(entries, last + 1)]
    database.executemany("INSERT OR REPLACE INTO queued (queue, ticket, key_check, number) VALUES (?, ?, ?, ?)", rows)
    database.execute("UPDATE queues SET last = ? WHERE id = ?", (last + len(rows), reserve))


def _raise_mark(database: sqlite3.Connection, reserve: int, mark: int) -> None:
    database.execute("UPDATE queues SET mark = :mark WHERE id = :id AND mark < :mark", {"mark": mark, "id": reserve})


def _discard(database: sqlite3.Connection, reserve: int) -> None:
    """Count all slots as used, and continue as a new reserve."""
    database.execute("UPDATE queued SET number = NULL WHERE queue = ?", (reserve,))
    database.execute("UPDATE queues SET reserve_id = ?, filled = 0 WHERE id = ?", (_new_id(), reserve))
