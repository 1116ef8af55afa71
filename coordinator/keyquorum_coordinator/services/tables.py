"""The tables about long-running services."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, LargeBinary, String, Text, false
from sqlalchemy.orm import Mapped, mapped_column

from keyquorum_coordinator.storage.database import Base


class ServiceRow(Base):
    __tablename__ = "services"

    service_id: Mapped[str] = mapped_column(String(26), primary_key=True)
    owner: Mapped[str] = mapped_column(String(64), index=True)
    number: Mapped[int] = mapped_column(BigInteger)
    name: Mapped[str] = mapped_column(String(64))
    key_id: Mapped[str] = mapped_column(String(64))
    epoch: Mapped[int] = mapped_column(BigInteger)
    not_after: Mapped[int] = mapped_column(BigInteger)
    replicas: Mapped[int | None] = mapped_column(BigInteger)
    revoked: Mapped[bool] = mapped_column(Boolean)
    problem: Mapped[str] = mapped_column(Text)
    stopped: Mapped[str] = mapped_column(Text, default="", server_default="")
    stopped_at: Mapped[int] = mapped_column(BigInteger, default=0, server_default="0")
    manifest: Mapped[bytes] = mapped_column(LargeBinary)
    bundle: Mapped[bytes] = mapped_column(LargeBinary, deferred=True)


class ServiceHeaderRow(Base):
    """The header that a data set had before it was rewrapped. ``service_id`` is that of a service or a job."""

    __tablename__ = "service_headers"

    service_id: Mapped[str] = mapped_column(String(26), primary_key=True)
    digest: Mapped[str] = mapped_column(String(64), primary_key=True, index=True)
    header: Mapped[bytes] = mapped_column(LargeBinary)


class ReplicaRow(Base):
    """An agent's place. Agents with higher numbers came later. ``leased`` is false until a quorum has answered."""

    __tablename__ = "service_replicas"

    service_id: Mapped[str] = mapped_column(String(26), primary_key=True)
    agent: Mapped[str] = mapped_column(String(160), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger)
    until: Mapped[int] = mapped_column(BigInteger)
    leased: Mapped[bool] = mapped_column(Boolean)
    silent_at: Mapped[int] = mapped_column(BigInteger, default=0, server_default="0")
    """When the agent counts as silent unless it reports again. 0 if it does not report."""
    starting: Mapped[bool] = mapped_column(Boolean, default=False, server_default=false())
    """Whether the agent has reported that it still downloads files or installs packages."""


class ServiceLogRow(Base):
    """An encrypted piece of a command's output. ``signer`` names one log of one agent, and ``start`` a place in it."""

    __tablename__ = "service_logs"

    service_id: Mapped[str] = mapped_column(String(26), primary_key=True)
    number: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    agent: Mapped[str] = mapped_column(String(160))
    signer: Mapped[str] = mapped_column(String(64))
    start: Mapped[int] = mapped_column(BigInteger)
    content: Mapped[bytes] = mapped_column(LargeBinary)
