"""The tables that tie the database to the ledger and to the object store (docs/spec/records.md)."""

from __future__ import annotations

from typing import Final

from sqlalchemy import BigInteger, Boolean, Index, String, Text
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base

STORE_POSITION: Final = "store"
"""The name of the position up to which the database has all records."""


class RecordRow(Base):
    """A record of one thing. The number 0 means that the thing has changed, and needs a new record.

    A record is ``settled`` once the store has it, and has no earlier one of the same thing."""

    __tablename__ = "records"
    __table_args__ = (Index("ix_records_settled", "settled", "kind", "id"),)

    kind: Mapped[str] = mapped_column(String(16), primary_key=True)
    id: Mapped[str] = mapped_column(String(64), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False, index=True)
    settled: Mapped[bool] = mapped_column(Boolean)


class PositionRow(Base):
    """How far the database has followed the ledger or the store. ``source`` tells one ledger from another.
    Further rows have its generation and term, and the ids of its restore and of the last one that omitted no table.

    ``time`` is the highest one in the ledger's changes so far, or when the store was last found old."""

    __tablename__ = "positions"

    name: Mapped[str] = mapped_column(String(16), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger)
    source: Mapped[str] = mapped_column(Text)
    time: Mapped[int] = mapped_column(BigInteger)


class TopicRow(Base):
    """The newest valid change of a topic. A team's list also has its ``owner``, and that identity's ``fingerprint``."""

    __tablename__ = "topics"

    tag: Mapped[str] = mapped_column(String(64), primary_key=True)
    digest: Mapped[str] = mapped_column(String(64))
    means: Mapped[str] = mapped_column(Text)
    leaf_index: Mapped[int] = mapped_column(BigInteger)
    content_sha256: Mapped[str] = mapped_column(String(64))
    owner: Mapped[str] = mapped_column(String(64), index=True)
    fingerprint: Mapped[str] = mapped_column(String(64))


class ValidChangeRow(Base):
    """The digest of a valid change. The same change is void when it enters again."""

    __tablename__ = "valid_changes"

    digest: Mapped[str] = mapped_column(String(64), primary_key=True)


class LossRow(Base):
    """A thing that could not be rebuilt. ``number`` is that of its unusable record, or 0 if it has none."""

    __tablename__ = "losses"

    kind: Mapped[str] = mapped_column(String(16), primary_key=True)
    id: Mapped[str] = mapped_column(String(64), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger, index=True)
    what: Mapped[str] = mapped_column(Text)
    noticed_at: Mapped[int] = mapped_column(BigInteger)
