"""The table with the contents of the ledger's changes. It holds only documents that others signed."""

from __future__ import annotations

from sqlalchemy import BigInteger, LargeBinary, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class ChangeRow(Base):
    """An envelope, with its own digest and that of its payload. ``owner`` is empty unless an owner signed it."""

    __tablename__ = "changes"

    content_sha256: Mapped[str] = mapped_column(String(64), primary_key=True)
    digest: Mapped[str] = mapped_column(String(64), index=True)
    kind: Mapped[str] = mapped_column(String(48))
    owner: Mapped[str] = mapped_column(String(64), index=True)
    size: Mapped[int] = mapped_column(BigInteger)
    stored_at: Mapped[int] = mapped_column(BigInteger)
    content: Mapped[bytes] = mapped_column(LargeBinary)
