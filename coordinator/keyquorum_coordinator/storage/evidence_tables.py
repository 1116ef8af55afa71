"""The table of workers' evidence, for audits."""

from __future__ import annotations

from sqlalchemy import BigInteger, LargeBinary, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class EvidencePieceRow(Base):
    """An evidence document without its long values, or one such value. ``day`` is its last use, in days since 1970."""

    __tablename__ = "evidence_pieces"

    name: Mapped[str] = mapped_column(String(65), primary_key=True)
    content: Mapped[bytes] = mapped_column(LargeBinary)
    day: Mapped[int] = mapped_column(BigInteger, index=True)
