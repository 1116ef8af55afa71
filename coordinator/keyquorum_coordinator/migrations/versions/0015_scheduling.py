"""Priorities, live logs, and cancelled jobs that keep their output.

Revision 0015.
"""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("jobs", sa.Column("niceness", sa.Integer(), server_default="0", nullable=False))
    op.add_column("jobs", sa.Column("keeps_output", sa.Boolean()))
    op.add_column("jobs", sa.Column("cancelling", sa.Text()))
    op.drop_index("ix_jobs_state_ready_at", table_name="jobs")
    op.create_index("ix_jobs_queue", "jobs", ("state", "owner", "niceness", "ready_at", "job_id"))
    op.create_table(
        "log_pieces",
        sa.Column("job_id", sa.String(length=26), nullable=False),
        sa.Column("number", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("signer", sa.String(length=64), nullable=False),
        sa.Column("offset", sa.BigInteger(), nullable=False),
        sa.Column("total", sa.BigInteger(), nullable=False),
        sa.Column("content", sa.LargeBinary(), nullable=False),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.job_id"], name=op.f("fk_log_pieces_job_id_jobs")),
        sa.PrimaryKeyConstraint("job_id", "number", name=op.f("pk_log_pieces")),
    )
