"""Copies of the ledger's newest leaves, for a coordinator that lost them.

They are in a SQLite file next to the keystore, because nothing here is secret, and because writing them must not delay
the keystore. The file has a limited size. If it is damaged, this custodian begins a new one. The caller must verify all
leaves before it stores them, and the coordinator verifies them again when it reads them.
"""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError

FILE: Final = "ledger-copies.db"
MAX_LEAVES: Final = 65_536
_MAX_BYTES: Final = 64 << 20
_READ_BYTES: Final = 1 << 20
_ROWS_AT_ONCE: Final = (256, 16, 1)
"""Only a few sizes, because SQLite keeps a statement for each in memory, with its last values."""
_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS leaves (log TEXT NOT NULL, number INTEGER NOT NULL, leaf BLOB NOT NULL,"
    " PRIMARY KEY (log, number))"
)


class EntryCopies:
    """The newest leaves of each log, without gaps. Methods block, and any thread may call them.

    They raise :class:`UnavailableError` (``STORAGE``). ``log`` is the name of a log in the keystore.
    """

    def __init__(self, file: Path, *, max_leaves: int = MAX_LEAVES, max_bytes: int = _MAX_BYTES) -> None:
        """The file is created when it is first needed."""
        self._file = file
        self._max_leaves = max_leaves
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None
        self._bytes: dict[str, int] = {}

    def range(self, log: str) -> tuple[int, int]:
        """The numbers of the first leaf and after the last one. (0, 0) if there are none."""
        with self._database() as connection:
            return _range(connection, log)

    def keep(self, log: str, first: int, leaves: Sequence[bytes], *, adjoining: bool = False) -> tuple[int, int]:
        """Store verified leaves, and delete the oldest ones over the limit. Returns :meth:`range`.

        Leaves after a gap replace all copies. With ``adjoining``, they are dropped instead."""
        with self._database() as connection:
            begin, end = _range(connection, log)
            if not begin <= first <= end:  # a gap, or older leaves: only the newest are useful
                if adjoining or first + len(leaves) <= end:
                    return begin, end
                connection.execute("DELETE FROM leaves WHERE log = ?", (log,))
                self._bytes.pop(log, None)
                begin = end = first
            new = leaves[end - first :]
            _insert(connection, log, end, new)
            begin, end = _range(connection, log)
            size = self._bytes.pop(log, None)
            size = _measure(connection, log) if size is None else size + sum(map(len, new))
            while end - begin > self._max_leaves or (size > self._max_bytes and end - begin > 1):
                begin += (end - begin + 7) // 8  # an eighth at once, so that this is rare
                connection.execute("DELETE FROM leaves WHERE log = ? AND number < ?", (log, begin))
                size = _measure(connection, log)
            self._bytes[log] = size
            return begin, end

    def read(self, log: str, first: int) -> list[bytes]:
        """Leaves from number ``first`` on, at most 1 MiB or one leaf. Empty if there is no copy of leaf ``first``."""
        query = "SELECT number, leaf FROM leaves WHERE log = ? AND number >= ? ORDER BY number"
        out: list[bytes] = []
        with self._database() as connection, contextlib.closing(connection.execute(query, (log, first))) as rows:
            size = 0
            for number, leaf in rows:
                size += len(leaf)
                if number != first + len(out) or (out and size > _READ_BYTES):
                    break
                out.append(leaf)
        return out

    def close(self) -> None:
        with self._lock:
            self._close()

    # -- inside ----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _database(self) -> Iterator[sqlite3.Connection]:
        """The open database, in one transaction."""
        with self._lock:
            try:
                connection = self._connection or self._open()
                with connection:
                    yield connection
            except sqlite3.Error as error:
                self._close()
                if type(error) is sqlite3.DatabaseError:  # the file is damaged, and it only has copies
                    for suffix in ("", "-wal", "-shm"):
                        self._file.with_name(self._file.name + suffix).unlink(missing_ok=True)
                raise UnavailableError(
                    Reason.STORAGE,
                    "this custodian can't keep copies of the ledger's entries",
                    actual=str(error)[:200],
                    next_step=f"Check the disk of {self._file}. Releases do not depend on this file.",
                ) from None

    def _open(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self._file, timeout=2, check_same_thread=False)
        try:
            connection.execute("PRAGMA page_size = 16384")  # fewer writes; an existing file keeps its size
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = NORMAL")  # a power cut may lose the last copies, but nothing else
            connection.execute(_TABLE)
        except BaseException:
            connection.close()
            raise
        self._connection = connection
        return connection

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self._bytes.clear()


def _insert(connection: sqlite3.Connection, log: str, first: int, leaves: Sequence[bytes]) -> None:
    # With executemany(), this thread would wait for the interpreter's lock after each row.
    at = 0
    while at < len(leaves):
        count = next(each for each in _ROWS_AT_ONCE if at + each <= len(leaves))
        part = leaves[at : at + count]
        values = [value for number, leaf in enumerate(part, first + at) for value in (log, number, leaf)]
        connection.execute("INSERT INTO leaves VALUES (?, ?, ?)" + ", (?, ?, ?)" * (count - 1), values)
        at += count


def _range(connection: sqlite3.Connection, log: str) -> tuple[int, int]:
    # Two queries, because SQLite uses the index only for a single min() or max().
    first = connection.execute("SELECT min(number) FROM leaves WHERE log = ?", (log,)).fetchone()[0]
    last = connection.execute("SELECT max(number) FROM leaves WHERE log = ?", (log,)).fetchone()[0]
    return (0, 0) if first is None else (first, last + 1)


def _measure(connection: sqlite3.Connection, log: str) -> int:
    found: int = connection.execute("SELECT total(length(leaf)) FROM leaves WHERE log = ?", (log,)).fetchone()[0]
    return int(found)
