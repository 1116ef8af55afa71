"""The tables for data that is sealed to a quorum. They hold only documents that others signed."""

from __future__ import annotations

from sqlalchemy import BigInteger, LargeBinary, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class EndorsementRow(Base):
    """A custodian's latest ``EndorseResponse`` for the sealing key of an epoch."""

    __tablename__ = "endorsements"

    key_id: Mapped[str] = mapped_column(String(64), primary_key=True)
    epoch: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    custodian: Mapped[str] = mapped_column(String(32), primary_key=True)
    answer: Mapped[bytes] = mapped_column(LargeBinary)


class GrantRow(Base):
    """A grant of ``owner`` for jobs of ``grantee``."""

    __tablename__ = "grants"

    grant_id: Mapped[str] = mapped_column(String(32), primary_key=True)
    data_sha256: Mapped[str] = mapped_column(String(64), index=True)
    owner: Mapped[str] = mapped_column(String(64), index=True)
    grantee: Mapped[str] = mapped_column(String(64), index=True)
    envelope: Mapped[bytes] = mapped_column(LargeBinary)
    not_after: Mapped[int] = mapped_column(BigInteger)
    revoked: Mapped[bool]
