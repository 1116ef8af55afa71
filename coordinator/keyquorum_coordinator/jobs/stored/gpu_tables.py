"""The table of the GPU time that owners have used."""

from __future__ import annotations

import hashlib

from sqlalchemy import BigInteger, String
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class GpuDayRow(Base):
    """The GPU time of one owner's attempts that have ended. ``day`` is the unix time at which a UTC day begins."""

    __tablename__ = "gpu_days"

    day_id: Mapped[str] = mapped_column(String(64), primary_key=True)
    owner: Mapped[str] = mapped_column(String(256))
    day: Mapped[int] = mapped_column(BigInteger, index=True)
    gpu_seconds: Mapped[int] = mapped_column(BigInteger)


def day_id(owner: str, day: int) -> str:
    return hashlib.sha256(f"{owner}/{day}".encode()).hexdigest()
