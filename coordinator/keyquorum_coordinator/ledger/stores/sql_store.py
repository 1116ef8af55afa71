"""The common part of the log's two databases. They are never created by opening them, and their errors are typed."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from sqlalchemy.exc import DBAPIError, IntegrityError

from keyquorum_coordinator.storage.engine import database_file, lock_key, make_engine, use_disk_space, writing
from keyquorum_core.errors import Reason, UnavailableError


class SqlStore:
    """One log in one database. Methods block. ``what`` names the database in error messages."""

    def __init__(self, url: str, origin: str, what: str) -> None:
        """Raises :class:`MalformedError` for an unusable URL. Does not open the database yet."""
        self._engine = make_engine(url)
        self._write_engine = writing(self._engine)
        # Coordinators that create a log at the same time take turns.
        self._create_engine = writing(self._engine, lock_key("keyquorum ledger init"), patient=True)
        self._file = database_file(self._engine)
        self._origin = origin
        self._what = what

    def _has_file(self) -> bool:
        """Whether the database file exists; otherwise SQLite would create an empty one. Always true for PostgreSQL."""
        return self._file is None or self._file.is_file()

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """Turn errors into :class:`UnavailableError` (``STORAGE``). Callers handle violated constraints themselves."""
        try:
            yield
        except IntegrityError:
            raise
        except DBAPIError as error:
            raise UnavailableError(
                Reason.STORAGE,
                f"{self._what} failed",
                actual=str(error.orig)[:200],
                next_step="Check the database and the disk's free space, then try again with the same request id",
            ) from None

    def check_writable(self) -> None:
        """Raises :class:`UnavailableError` (``STORAGE``) if a write would fail."""
        with self._errors(), self._write_engine.begin() as connection:
            use_disk_space(connection)

    def close(self) -> None:
        self._engine.dispose()
