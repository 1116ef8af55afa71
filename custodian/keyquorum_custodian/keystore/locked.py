"""The keystore file while it is sealed: its readable values, and the count of failed unseal attempts."""

from __future__ import annotations

import contextlib
import sqlite3
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_custodian.keystore import schema
from keyquorum_custodian.keystore.database import RECORD, blob, connect, number, storage
from keyquorum_custodian.keystore.sealing.attempts import Attempts
from keyquorum_custodian.keystore.sealing.record import SealingScheme, scheme_of

ATTEMPTS: Final = "unseal-attempts"
TOKEN_SEEDS: Final = "token-seeds"  # noqa: S105 - a name in the table
"""The random name that marks keys in a token as seeds of this keystore."""
TOKEN_KEYS: Final = "token-keys-to-go"  # noqa: S105 - a name in the table
"""The wrapping keys in tokens that are not used any more, or not yet
(:mod:`keyquorum_custodian.keystore.token_cleanup`)."""
UNSCRUBBED: Final = "sealing-changed"
"""Set after the custodian's keys or the sealing scheme changed, until the old keys are overwritten in the file and its
log."""


@dataclass(slots=True)
class SealedKeystore:
    """A keystore file that is open but not unsealed. Used from one thread and one process. Create it with
    :meth:`open`."""

    path: Path
    custodian_id: str
    record: bytes
    _db: sqlite3.Connection | None = field(repr=False)

    @classmethod
    def open(cls, path: Path) -> SealedKeystore:
        """Open the file. Raises ``NOT_FOUND``, ``UNSUPPORTED`` (newer schema), ``STATE`` (in use) or ``STORAGE``."""
        if not path.is_file():
            raise StateError(
                Reason.NOT_FOUND, f"there is no keystore at {path}", next_step="Run `keyquorum-custodian init` first."
            )
        db = connect(path)
        try:
            with storage(path):
                schema.refuse_empty(db, str(path))
                schema.migrate(db, str(path))
                meta = dict(db.execute("SELECT name, value FROM meta").fetchall())
                if not {"custodian", RECORD} <= meta.keys():
                    raise UnavailableError(
                        Reason.STORAGE, f"{path} is incomplete: it has no sealing record or no custodian id"
                    )
                if UNSCRUBBED in meta:
                    _scrub(db, path)
            return cls(path, blob(meta["custodian"]).decode(), blob(meta[RECORD]), db)
        except BaseException:
            db.close()
            raise

    @property
    def scheme(self) -> SealingScheme:
        """The scheme that unseals this keystore. Raises :class:`MalformedError` for an invalid sealing record."""
        return scheme_of(self.record)

    def hand_over(self) -> sqlite3.Connection:
        """Give the database connection to the caller, who must close it."""
        db, self._db = self._connection, None
        return db

    def take_back(self, db: sqlite3.Connection) -> None:
        """Take the connection back, because the caller could not unseal the keystore."""
        self._db = db

    def token_instance(self) -> bytes:
        """The random name that marks this keystore's seeds in a token; empty if the token holds no seeds."""
        with storage(self.path):
            row = self._connection.execute("SELECT value FROM meta WHERE name = ?", (TOKEN_SEEDS,)).fetchone()
        return blob(row[0]) if row else b""

    def close(self) -> None:
        if self._db is not None:
            with contextlib.suppress(sqlite3.Error):
                self._db.close()
            self._db = None

    @property
    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            raise StateError(Reason.STATE, f"{self.path} is no longer open as a locked keystore")
        return self._db

    def newest_roster(self) -> tuple[int, str] | None:
        """``(version, digest)`` of the newest roster that this custodian accepted."""
        with storage(self.path):
            row = self._connection.execute(
                "SELECT version, digest FROM rosters ORDER BY version DESC LIMIT 1"
            ).fetchone()
        return (number(row[0]), str(row[1])) if row else None

    def attempts(self) -> Attempts:
        with storage(self.path):
            row = self._connection.execute("SELECT value FROM meta WHERE name = ?", (ATTEMPTS,)).fetchone()
        return Attempts.parse(blob(row[0])) if row else Attempts()

    def save_attempts(self, attempts: Attempts) -> None:
        """Store the count. It is on the disk when this returns."""
        with storage(self.path):
            self._connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (ATTEMPTS, attempts.to_bytes()))


def peek_scheme(path: Path) -> SealingScheme:
    """The scheme that unseals the keystore of a stopped custodian. Raises the errors of :meth:`SealedKeystore.open`."""
    sealed = SealedKeystore.open(path)
    try:
        return sealed.scheme
    finally:
        sealed.close()


def _scrub(db: sqlite3.Connection, path: Path) -> None:
    """Overwrite the old keys, if a crash after a change of keys or scheme prevented it."""
    (busy, _, _) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    if busy:
        raise StateError(Reason.STATE, f"{path} is being read, so its old keys cannot be overwritten yet")
    db.execute("DELETE FROM meta WHERE name = ?", (UNSCRUBBED,))
