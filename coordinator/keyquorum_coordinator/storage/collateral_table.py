"""The table of collateral: the hardware vendors' files that workers and custodians need for attestation."""

from __future__ import annotations

from sqlalchemy import BigInteger, LargeBinary, String, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from keyquorum_coordinator.storage.database import Base


class CollateralRow(Base):
    """The newest bundle for a worker or for the custodians, and the protobuf messages that the worker last sent.

    The newest key set of an issuer's fetcher is a row too.
    """

    __tablename__ = "collateral"

    audience: Mapped[str] = mapped_column(String(80), primary_key=True)
    appointment: Mapped[int] = mapped_column(BigInteger, default=0)
    version: Mapped[int] = mapped_column(BigInteger, default=0)
    seen_at: Mapped[int] = mapped_column(BigInteger, default=0)
    state: Mapped[bytes] = mapped_column(LargeBinary, default=b"")
    needs: Mapped[bytes] = mapped_column(LargeBinary, default=b"")
    envelope: Mapped[bytes] = mapped_column(LargeBinary, default=b"")


def key_set_audience(issuer: str) -> str:
    return f"issuer:{issuer}"


def stored_key_set(issuer: str, session: Session) -> bytes:
    """The envelope, verified before it was stored. It can be empty."""
    return session.scalar(select(CollateralRow.envelope).filter_by(audience=key_set_audience(issuer))) or b""
