"""The tables of requests for grants and of held results. They hold only documents that owners signed."""

from __future__ import annotations

from sqlalchemy import BigInteger, ForeignKey, LargeBinary, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class MailboxRow(Base):
    """An owner's signed key for requests."""

    __tablename__ = "mailboxes"

    owner: Mapped[str] = mapped_column(String(64), primary_key=True)
    envelope: Mapped[bytes] = mapped_column(LargeBinary)


class GrantRequestRow(Base):
    """A request of ``sender`` to ``owner``. ``stored`` of the ``size`` bytes of its code are in the object store."""

    __tablename__ = "grant_requests"

    request_id: Mapped[str] = mapped_column(String(32), primary_key=True)
    sender: Mapped[str] = mapped_column(String(64), index=True)
    owner: Mapped[str] = mapped_column(String(64), index=True)
    envelope: Mapped[bytes] = mapped_column(LargeBinary)
    size: Mapped[int] = mapped_column(BigInteger)
    stored: Mapped[int] = mapped_column(BigInteger)
    decision: Mapped[bytes] = mapped_column(LargeBinary)
    not_after: Mapped[int] = mapped_column(BigInteger)


class HeldRow(Base):
    """Whether the data's ``owner`` lets ``reader`` open a job's result. An empty ``decision`` still waits."""

    __tablename__ = "held_results"

    job_id: Mapped[str] = mapped_column(ForeignKey("jobs.job_id"), primary_key=True)
    owner: Mapped[str] = mapped_column(String(64), primary_key=True, index=True)
    reader: Mapped[str] = mapped_column(String(64), primary_key=True, index=True)
    decision: Mapped[bytes] = mapped_column(LargeBinary)
