"""The database with the log's latest checkpoint. It only changes by compare-and-swap.

A checkpoint is stored here before it leaves the process, and can only replace the one that it extends. Only ``ledger
init`` creates this store. If it is missing, or older than the leaf store's records, the coordinator refuses to start,
because a new checkpoint could fork the log.
"""

from __future__ import annotations

from sqlalchemy import BigInteger, Integer, LargeBinary, String, insert, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from keyquorum_coordinator.ledger.stores.sql_store import SqlStore
from keyquorum_coordinator.storage.plain_sql import plain_transaction
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.ledger.log_keys import SignedCheckpoint

FORMAT = 1


class CheckpointBase(DeclarativeBase):
    """The store's only table. Only ``ledger init`` creates it; it has no migrations."""


class CheckpointRow(CheckpointBase):
    """``note`` is the latest checkpoint with the log's signatures. ``witnessed`` is the latest one with cosignatures,
    or empty. It is never newer than ``note``."""

    __tablename__ = "ledger_checkpoint"

    origin: Mapped[str] = mapped_column(String(255), primary_key=True)
    format: Mapped[int] = mapped_column(Integer)
    size: Mapped[int] = mapped_column(BigInteger)
    note: Mapped[bytes] = mapped_column(LargeBinary)
    witnessed_size: Mapped[int] = mapped_column(BigInteger)
    witnessed: Mapped[bytes] = mapped_column(LargeBinary)


class CheckpointStore(SqlStore):
    """The checkpoint store. Methods block. Raises :class:`UnavailableError` (``STORAGE``) if the database fails."""

    def __init__(self, url: str, origin: str) -> None:
        """Raises :class:`MalformedError` for an unusable URL. Does not open the database yet."""
        super().__init__(url, origin, "the ledger's checkpoint store")

    def create(self, first: SignedCheckpoint) -> None:
        """Store the first checkpoint. Raises :class:`StateError` (``EXISTS``) if there is one already."""
        row = {
            "origin": self._origin, "format": FORMAT, "size": first.checkpoint.size, "note": first.encode(),
            "witnessed_size": 0, "witnessed": b"",
        }  # fmt: skip
        try:
            with self._errors(), self._create_engine.begin() as connection:
                CheckpointBase.metadata.create_all(connection)
                connection.execute(insert(CheckpointRow).values(row))
        except IntegrityError:
            raise StateError(
                Reason.EXISTS,
                f"log {self._origin} already has a checkpoint; it was not changed",
                next_step="Use this log, or set another ledger_checkpoint for a new one",
            ) from None

    def exists(self) -> bool:
        """Whether this log has a checkpoint."""
        if not self._has_file():
            return False
        with self._errors(), self._engine.begin() as connection:
            if not self._engine.dialect.has_table(connection, CheckpointRow.__tablename__):
                return False
            query = select(CheckpointRow.size).where(CheckpointRow.origin == self._origin)
            return connection.scalar(query) is not None

    def read(self) -> tuple[bytes, bytes]:
        """The latest checkpoint and the latest witnessed one, both as notes. The second is empty if there is none.

        Raises :class:`StateError`: ``NOT_FOUND``, ``STATE`` (another format).
        """
        if not self._has_file():
            raise self._absent()
        query = select(CheckpointRow.format, CheckpointRow.note, CheckpointRow.witnessed)
        with self._errors(), self._engine.begin() as connection:
            if not self._engine.dialect.has_table(connection, CheckpointRow.__tablename__):
                raise self._absent()
            row = connection.execute(query.where(CheckpointRow.origin == self._origin)).first()
        if row is None:
            raise self._absent()
        if row.format != FORMAT:
            raise StateError(
                Reason.STATE,
                "another version of keyquorum-coordinator has written the ledger's checkpoint",
                expected=f"format {FORMAT}",
                actual=f"format {row.format}",
            )
        return bytes(row.note), bytes(row.witnessed)

    def swap(self, old: bytes, new: SignedCheckpoint) -> bool:
        """Replace the note ``old`` by ``new``, durably. Returns False, and changes nothing, if the stored note is not
        ``old``."""
        change = "UPDATE ledger_checkpoint SET size = ?, note = ? WHERE origin = ? AND note = ?"
        with self._errors(), plain_transaction(self._write_engine) as connection:
            return connection.execute(change, (new.checkpoint.size, new.encode(), self._origin, old)).rowcount == 1

    def set_witnessed(self, old: bytes, new: SignedCheckpoint) -> bool:
        """Replace the witnessed note ``old`` by ``new``. Returns False, and changes nothing, if the stored one is not
        ``old``."""
        change = (
            "UPDATE ledger_checkpoint SET witnessed_size = ?, witnessed = ?"
            " WHERE origin = ? AND witnessed = ? AND size >= ?"
        )
        size = new.checkpoint.size
        with self._errors(), plain_transaction(self._write_engine) as connection:
            return connection.execute(change, (size, new.encode(), self._origin, old, size)).rowcount == 1

    @staticmethod
    def _absent() -> StateError:
        return StateError(
            Reason.NOT_FOUND,
            "the log's latest checkpoint is missing",
            expected="a checkpoint in ledger_checkpoint",
            next_step="Restore it from its latest backup, or from a witness with `keyquorum-coordinator ledger "
            "restore`. Only if the log never had an entry, create it again: keyquorum-coordinator ledger init",
        )
