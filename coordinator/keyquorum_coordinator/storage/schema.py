"""All tables of the coordinator's database."""

from __future__ import annotations

from typing import Final

from keyquorum_coordinator.storage.database import Base
from keyquorum_coordinator.storage.index import tables  # noqa: F401 - it fills Base

TABLES: Final = Base.metadata
