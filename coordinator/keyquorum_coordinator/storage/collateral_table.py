"""The table of collateral: the hardware vendors' files that workers and custodians need for attestation."""

from __future__ import annotations

from sqlalchemy import BigInteger, LargeBinary, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base

__all__ = ["CollateralRow"]


class CollateralRow(Base):
    """The newest bundle for a worker or for the custodians, and the protobuf messages that the worker last sent."""

    __tablename__ = "collateral"

    audience: Mapped[str] = mapped_column(String(80), primary_key=True)
    appointment: Mapped[int] = mapped_column(BigInteger, default=0)
    version: Mapped[int] = mapped_column(BigInteger, default=0)
    seen_at: Mapped[int] = mapped_column(BigInteger, default=0)
    state: Mapped[bytes] = mapped_column(LargeBinary, default=b"")
    needs: Mapped[bytes] = mapped_column(LargeBinary, default=b"")
    envelope: Mapped[bytes] = mapped_column(LargeBinary, default=b"")
