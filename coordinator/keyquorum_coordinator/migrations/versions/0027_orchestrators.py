"""The idempotency keys of jobs, and deleted jobs whose files others still need."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0027"
down_revision = "0026"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("jobs", sa.Column("idempotency_tag", sa.LargeBinary(), nullable=True))
    op.add_column("jobs", sa.Column("idempotency_mac", sa.LargeBinary(), nullable=True))
    op.add_column("jobs", sa.Column("deleted", sa.Boolean(), nullable=True))
    op.create_index("ix_jobs_idempotency_tag", "jobs", ["idempotency_tag"])
