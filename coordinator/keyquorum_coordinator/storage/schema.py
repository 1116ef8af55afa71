"""All tables of the coordinator's database."""

from __future__ import annotations

from typing import Final

from keyquorum_coordinator.storage import (  # noqa: F401 - they fill Base
    change_table,
    collateral_table,
    data_tables,
    evidence_tables,
    rank_tables,
    review_tables,
    sealing_tables,
    service_tables,
)
from keyquorum_coordinator.storage.database import Base
from keyquorum_coordinator.storage.index import tables  # noqa: F401 - it fills Base

TABLES: Final = Base.metadata
