"""Alembic's entry point. Migrations use the connection and the transaction of :func:`upgrade`."""

from __future__ import annotations

from alembic import context

from keyquorum_coordinator.storage import (  # noqa: F401 - they fill Base
    change_table,
    collateral_table,
    data_tables,
    rank_tables,
    review_tables,
    service_tables,
)
from keyquorum_coordinator.storage.database import Base

context.configure(connection=context.config.attributes["connection"], target_metadata=Base.metadata)
context.run_migrations()
