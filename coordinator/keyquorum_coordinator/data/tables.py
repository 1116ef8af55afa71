"""The tables about owners' data."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Index, LargeBinary, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class DataSetRow(Base):
    """A stored data set. It is ``complete`` once the object store has had all its blocks."""

    __tablename__ = "data_sets"
    __table_args__ = (
        Index("ix_data_sets_name", "owner", "name", "digest"),
        Index("ix_data_sets_epoch", "key_id", "epoch", "owner", "name"),
    )

    digest: Mapped[str] = mapped_column(String(64), primary_key=True)
    owner: Mapped[str] = mapped_column(String(256))
    name: Mapped[str] = mapped_column(String(64))
    key_id: Mapped[str] = mapped_column(String(64))
    epoch: Mapped[int] = mapped_column(BigInteger)
    size: Mapped[int] = mapped_column(BigInteger)
    complete: Mapped[bool] = mapped_column(Boolean)
    created_at: Mapped[int] = mapped_column(BigInteger)
    header: Mapped[bytes] = mapped_column(LargeBinary)


class NoticeRow(Base):
    """A data notice from before the migration. Nothing adds rows, and an epoch's destruction deletes them.

    The table stays, because a coordinator of release 0.5 on the same database deletes from it too."""

    __tablename__ = "data_notices"
    __table_args__ = (Index("ix_data_notices_epoch", "key_id", "epoch", "owner"),)

    number: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    key_id: Mapped[str] = mapped_column(String(64))
    epoch: Mapped[int] = mapped_column(BigInteger)
    owner: Mapped[str] = mapped_column(String(256))
    envelope: Mapped[bytes] = mapped_column(LargeBinary)


class NoticeCursorRow(Base):
    """How many of those notices a custodian had received before the migration."""

    __tablename__ = "data_notice_cursors"

    fingerprint: Mapped[str] = mapped_column(String(64), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger)
