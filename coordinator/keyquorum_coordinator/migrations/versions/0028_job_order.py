"""The order of jobs that were submitted in the same second."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0028"
down_revision = "0027"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("jobs", sa.Column("created_micros", sa.Integer(), server_default="0", nullable=False))
    op.drop_index("ix_jobs_owner_created_at", table_name="jobs")
    op.create_index("ix_jobs_owner_created_at", "jobs", ["owner", "created_at", "created_micros", "job_id"])
    op.drop_index("ix_jobs_queue", table_name="jobs")
    order = "niceness", "ready_at", "created_at", "created_micros", "job_id"
    op.create_index("ix_jobs_queue", "jobs", ["state", "owner", *order])
