"""Bundles of collateral, and what workers need."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = "0016"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_table(
        "collateral",
        sa.Column("audience", sa.String(80), primary_key=True),
        *(sa.Column(name, sa.BigInteger(), nullable=False) for name in ("appointment", "version", "seen_at")),
        *(sa.Column(name, sa.LargeBinary(), nullable=False) for name in ("state", "needs", "envelope")),
    )
