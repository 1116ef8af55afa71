"""The tables about owners' data."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Index, LargeBinary, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class DataSetRow(Base):
    """A stored data set. It is ``complete`` once the object store has had all its blocks."""

    __tablename__ = "data_sets"
    __table_args__ = (
        Index("uq_data_sets_name", "owner", "name", unique=True),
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
    """A data notice that a custodian has accepted. It is kept for the others until its epoch is destroyed."""

    __tablename__ = "data_notices"
    __table_args__ = (Index("ix_data_notices_epoch", "key_id", "epoch", "owner"),)

    number: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    key_id: Mapped[str] = mapped_column(String(64))
    epoch: Mapped[int] = mapped_column(BigInteger)
    owner: Mapped[str] = mapped_column(String(256))
    envelope: Mapped[bytes] = mapped_column(LargeBinary)


class NoticeCursorRow(Base):
    """A custodian has got all notices up to ``number``. One that was restored or replaced has a new fingerprint, so it
    gets all of them again."""

    __tablename__ = "data_notice_cursors"

    fingerprint: Mapped[str] = mapped_column(String(64), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger)
