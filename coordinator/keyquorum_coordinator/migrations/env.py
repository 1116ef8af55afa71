"""Alembic's entry point. Migrations use the connection and the transaction of :func:`upgrade`."""

from __future__ import annotations

from alembic import context

context.configure(connection=context.config.attributes["connection"])
context.run_migrations()
