"""The tables of jobs on several machines."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, ForeignKey, Integer, LargeBinary, String, Text
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class OfferRow(Base):
    """A waiting worker, and the ids of the jobs in which it could take a rank, joined by spaces. It stays free."""

    __tablename__ = "offers"

    worker: Mapped[str] = mapped_column(String(256), primary_key=True)
    instance: Mapped[str] = mapped_column(String(96), primary_key=True)
    """Tells apart the workers with one name that were started for a given job. Empty for workers of the queue."""
    jobs: Mapped[str] = mapped_column(Text)
    until: Mapped[int] = mapped_column(BigInteger)


class RankRow(Base):
    """One rank of a job's latest attempt, with what it has said and the latest release to it."""

    __tablename__ = "seats"

    job_id: Mapped[str] = mapped_column(ForeignKey("jobs.job_id"), primary_key=True)
    rank: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=False)
    seat: Mapped[str] = mapped_column(String(32))
    worker: Mapped[str] = mapped_column(String(256), index=True)
    instance: Mapped[str] = mapped_column(String(96))
    heartbeat_at: Mapped[int] = mapped_column(BigInteger)
    begun: Mapped[bool] = mapped_column(Boolean, default=False)
    """Whether its worker has called since it got the rank."""
    done: Mapped[bool] = mapped_column(Boolean, default=False)
    card: Mapped[bytes] = mapped_column(LargeBinary, default=b"")
    number: Mapped[int] = mapped_column(BigInteger, default=0)
    notes: Mapped[bytes] = mapped_column(LargeBinary, default=b"")
    """Sealed notes, each after its length."""
    signer: Mapped[str] = mapped_column(String(64), default="")
    """The signing key in ``evidence``, as telemetry names it."""
    leaf_index: Mapped[int] = mapped_column(BigInteger, default=0)
    leaf: Mapped[bytes] = mapped_column(LargeBinary, default=b"", deferred=True)
    evidence: Mapped[bytes] = mapped_column(LargeBinary, default=b"", deferred=True)
    receipts: Mapped[bytes] = mapped_column(LargeBinary, default=b"", deferred=True)
    """An ``Outcome`` message that has only receipts."""
