"""The versions of a data set share its name."""

from __future__ import annotations

from alembic import op

revision = "0031"
down_revision = "0030"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.drop_index("uq_data_sets_name", table_name="data_sets")
    op.create_index("ix_data_sets_name", "data_sets", ["owner", "name", "digest"])
