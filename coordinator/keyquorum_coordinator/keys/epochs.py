"""The key epochs this coordinator knows. Each new job and key request is checked against them.

A check reads at most one database row and no certificate. All epochs are only read for an error message.
"""

from __future__ import annotations

from collections.abc import Mapping

from sqlalchemy import select

from keyquorum_coordinator.custodians.connection import Link
from keyquorum_coordinator.storage.database import Database, KeyRow
from keyquorum_coordinator.storage.plain import Statements, look_up

__all__ = ["KnownEpochs", "is_retired"]

_STATE = "SELECT state FROM keys WHERE key_id = ? AND epoch = ?"


def is_retired(database: Statements, key_id: str, epoch: int) -> bool:
    """Whether the database has this epoch, and it is no longer active."""
    return any(state != "active" for (state,) in database.execute(_STATE, (key_id, epoch)).fetchall())


class KnownEpochs:
    """Epochs from the coordinator's database and from custodians' descriptions. Don't call this in the event loop."""

    def __init__(self, database: Database, links: Mapping[str, Link]) -> None:
        self._database = database
        self._links = links

    def state(self, key_id: str, epoch: int) -> str | None:
        """The epoch's state. None for an unknown epoch."""
        reported = [state for link in self._links.values() if (state := link.keys.get((key_id, epoch))) is not None]
        if "active" in reported:  # an epoch stays active even if some custodians report an older state
            return "active"
        rows = look_up(self._database.engine, _STATE, key_id, epoch)
        stored: str | None = rows[0][0] if rows else None
        return reported[-1] if reported and stored != "active" else stored

    def all(self) -> list[tuple[str, int]]:
        """All known pairs of key id and epoch, sorted."""
        query = select(KeyRow.key_id, KeyRow.epoch)
        stored = self._database.run_read(lambda session: {(key_id, epoch) for key_id, epoch in session.execute(query)})
        return sorted(stored.union(*(link.keys for link in self._links.values())))
