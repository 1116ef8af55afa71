"""The key epochs this coordinator knows. Each new job and key request is checked against them.

A check reads at most one database row and no certificate. All epochs are only read for an error message.
"""

from __future__ import annotations

from collections.abc import Mapping

from sqlalchemy import select

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.storage.database import Database, KeyRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, look_up
from keyquorum_core.ceremony.make import EpochCertificate

EPOCH_STATES = ("active", "retired", "destroyed")
"""In the only order in which an epoch has them."""
_STATE = "SELECT state FROM keys WHERE key_id = ? AND epoch = ?"
_NEWEST = "SELECT max(epoch) FROM keys WHERE key_id = ?"
_RETIRING = "SELECT ceremony_id FROM keys WHERE key_id = ? AND epoch < ? AND state = 'active'"
_RETIRE = "UPDATE keys SET state = 'retired', retired_at = ? WHERE key_id = ? AND epoch < ? AND state = 'active'"
_STORE = """
INSERT INTO keys (key_id, epoch, state, certificate, certificate_sha256, ceremony_id, created_at)
VALUES (?, ?, 'active', ?, ?, ?, ?) ON CONFLICT (key_id, epoch) DO UPDATE
SET certificate = excluded.certificate, certificate_sha256 = excluded.certificate_sha256,
    ceremony_id = excluded.ceremony_id, created_at = excluded.created_at
"""


def store_epoch(database: SqlTransaction, envelope: bytes, found: EpochCertificate, now: int) -> str:
    """Store the epoch of a confirmed certificate, and retire all but the key's newest one. Returns the epoch's state.

    A state never moves backwards, because a custodian can delay a certificate until its epoch is destroyed."""
    plan = found.plan
    database.execute(_STORE, (plan.key_id, plan.epoch, envelope, found.digest, plan.ceremony_id, plan.created_at))
    durable_objects.changed(database, durable_objects.EPOCH, plan.ceremony_id)
    retire_earlier(database, plan.key_id, now)
    ((state,),) = database.execute(_STATE, (plan.key_id, plan.epoch)).fetchall()
    return str(state)


def retire_earlier(database: SqlTransaction, key_id: str, now: int) -> None:
    """Only a key's newest epoch is active."""
    ((newest,),) = database.execute(_NEWEST, (key_id,)).fetchall()
    for (ceremony_id,) in database.execute(_RETIRING, (key_id, newest)).fetchall():
        durable_objects.changed(database, durable_objects.EPOCH, ceremony_id)
    database.execute(_RETIRE, (now, key_id, newest))


def is_retired(database: SqlTransaction, key_id: str, epoch: int) -> bool:
    """Whether the database has this epoch, and it is no longer active."""
    return any(state != "active" for (state,) in database.execute(_STATE, (key_id, epoch)).fetchall())


class KnownEpochs:
    """Epochs from the coordinator's database and from custodians' descriptions. Don't call this in the event loop."""

    def __init__(self, database: Database, links: Mapping[str, CustodianLink]) -> None:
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
