"""An index that counts the jobs under an epoch without reading their rows."""

from __future__ import annotations

from alembic import op

revision = "0030"
down_revision = "0029"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_index("ix_jobs_epoch", "jobs", ["key_id", "epoch", "owner", "state", "attempts", "deleted"])
