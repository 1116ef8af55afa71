"""Alembic's entry point. Migrations use the connection and the transaction of :func:`upgrade`."""

from __future__ import annotations

from alembic import context

from keyquorum_coordinator.storage.schema import TABLES

context.configure(connection=context.config.attributes["connection"], target_metadata=TABLES)
context.run_migrations()
