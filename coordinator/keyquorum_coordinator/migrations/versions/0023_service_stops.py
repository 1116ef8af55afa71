"""When an agent counts as silent, and why a service's last agent stopped."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0023"
down_revision = "0022"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("service_replicas", sa.Column("silent_at", sa.BigInteger(), server_default="0", nullable=False))
    op.add_column("services", sa.Column("stopped", sa.Text(), server_default="", nullable=False))
    op.add_column("services", sa.Column("stopped_at", sa.BigInteger(), server_default="0", nullable=False))
