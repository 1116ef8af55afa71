"""Writes the record of each changed thing to the object store (docs/spec/records.md).

Invariants:

- A caller hears of success only after :meth:`RecordWriter.save`. So what was acknowledged outlasts the database.
- The database knows a record's name before the store has it. So a name that it does not know is from its lost future.
- No record is written before the database has caught up with the store and has a generation. So a later record has a
  higher number.
- A thing's earlier records are deleted, because old headers must be erasable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index.durable_objects import KINDS, DurableKind, Thing, rows_of
from keyquorum_coordinator.storage.index.generations import GENERATION
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, within
from keyquorum_core.cache import Cache
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_runtime.blocks.records import RecordName, StoreRecord
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import set_within

_AT_ONCE: Final = 64
_REMEMBERED: Final = 4096
_PARALLEL: Final = 4
_GATHER_SECONDS: Final = 0.5
"""Records that are saved within this time share the transaction that settles them."""
_LOOK_SECONDS: Final = 5.0
_VERSIONS: Final = "SELECT number, settled FROM records WHERE kind = ? AND id = ? ORDER BY number"
_NUMBER: Final = """
UPDATE records SET number = 1 + (
    SELECT max(highest) FROM (
        SELECT max(number) AS highest FROM records
        UNION SELECT max(number) FROM losses
        UNION SELECT number FROM positions WHERE name = ?
    ) AS taken
) WHERE kind = ? AND id = ? AND number = 0
"""
_FORGET: Final = "DELETE FROM records WHERE kind = ? AND id = ? AND number = ?"
_SETTLE: Final = "UPDATE records SET settled = TRUE WHERE kind = ? AND id = ? AND number = ?"
_UNSETTLED: Final = select(RecordRow.kind, RecordRow.id).filter_by(settled=False).distinct().limit(_AT_ONCE)

_log = logger()


def newest_number(session: Session, thing: Thing) -> int:
    """The number of the thing's newest record. 0 if it has none."""
    versions = _versions(thing, within(session))
    return int(versions[-1][0]) if versions else 0


class RecordWriter:
    """Methods raise :class:`UnavailableError` (``STORAGE``)."""

    def __init__(self, database: Database, objects: ObjectStorage, cluster_id: str) -> None:
        self._database = database
        self._objects = objects
        self.cluster_id = cluster_id
        self.caught_up: str | None = None
        """The value of :attr:`Database.server` for which the database has all that the store has."""
        self._written = Cache[RecordName, None](_REMEMBERED)
        """Records that the store has, and that may not be settled yet. A forgotten one is written again."""
        self._locks: WeakValueDictionary[Thing, asyncio.Lock] = WeakValueDictionary()
        self._waking = asyncio.Event()

    @property
    def is_current(self) -> bool:
        return self.caught_up == self._database.server

    async def save(self, kind: DurableKind, own_id: str) -> None:
        """Return when the store has all changes of this thing that were committed before the call."""
        await self._save(Thing(kind, own_id), is_asked=True)
        self._waking.set()

    async def save_if_changed(self, kind: DurableKind, own_id: str) -> None:
        """As :meth:`save`, and cheaper if there is usually nothing to do."""
        thing = Thing(kind, own_id)
        if self._lacks(thing, await self._database.read_plain(partial(_versions, thing))):
            await self.save(kind, own_id)

    async def write_again(self, some: Sequence[Thing]) -> None:
        """Write records that the store has lost. They keep their numbers, so that none outranks a later one that is
        put back."""
        for first in range(0, len(some), _PARALLEL):
            await asyncio.gather(*(self._save(each, is_lost=True) for each in some[first : first + _PARALLEL]))

    async def run(self) -> None:
        """Save the things for which no caller waits, and delete earlier records. Runs until it is cancelled."""
        while True:
            await set_within(self._waking, _LOOK_SECONDS)
            await asyncio.sleep(_GATHER_SECONDS)
            self._waking.clear()
            try:
                while self.is_current and await self.settle():
                    pass
            except KeyquorumError as error:
                _log.error("records.delayed", reason=str(error.reason), message=error.message)

    async def settle(self) -> bool:
        """Do that for some things. Returns whether there may be more."""
        unsettled = await self._database.read(lambda session: session.execute(_UNSETTLED).all())
        things = [Thing(KINDS[kind], own_id) for kind, own_id in unsettled]
        if not things:
            return False
        saved: list[RecordName] = []
        for first in range(0, len(things), _PARALLEL):
            saved += filter(None, await asyncio.gather(*map(self._save, things[first : first + _PARALLEL])))
        if earlier := await self._database.read(partial(_earlier, saved)):
            await stored(self._objects.delete, [each.path for each in earlier])
        await self._database.write(partial(_settle, saved, earlier))
        return len(things) == _AT_ONCE

    async def _save(self, thing: Thing, *, is_asked: bool = False, is_lost: bool = False) -> RecordName | None:
        """Returns the thing's newest record, if it has one."""
        async with self._locks.setdefault(thing, asyncio.Lock()):
            name, record = await self._database.write(partial(self._take, thing, is_asked, is_lost))
            if name is not None and record is not None:
                await stored(lambda: self._objects.put(name.path, record.encode()))
                self._written[name] = None
            return name

    def _take(
        self, thing: Thing, is_asked: bool, is_lost: bool, session: Session
    ) -> tuple[RecordName | None, StoreRecord | None]:
        """Number the thing's changes. Returns the name of its newest record, and the record unless the store has it."""
        database = within(session)
        if not self.is_current:
            raise UnavailableError(
                Reason.STORAGE, "the coordinator's database is catching up with its store", next_step="Try again"
            )
        database.execute(_NUMBER, (GENERATION, thing.kind.name, thing.id))
        if is_asked:  # its owner has made it again, or removed it
            database.execute("DELETE FROM losses WHERE kind = ? AND id = ?", (thing.kind.name, thing.id))
        versions = _versions(thing, database)
        if not versions:
            return None, None
        name = RecordName(versions[-1][0], thing.kind.name, thing.id)
        is_due = is_lost or self._lacks(thing, versions)
        return name, StoreRecord(self.cluster_id, rows_of(session, thing)) if is_due else None

    def _lacks(self, thing: Thing, versions: Sequence[tuple[int, bool]]) -> bool:
        """Whether the store may lack the thing's present state."""
        if not versions:
            return False
        has_changed = versions[0][0] == 0
        number, is_settled = versions[-1]
        return has_changed or not (is_settled or RecordName(number, thing.kind.name, thing.id) in self._written)


def _versions(thing: Thing, database: SqlTransaction) -> Sequence[tuple[int, bool]]:
    return database.execute(_VERSIONS, (thing.kind.name, thing.id)).fetchall()


def _earlier(names: Sequence[RecordName], session: Session) -> list[RecordName]:
    return [
        name._replace(number=number)
        for name in names
        for number, _ in _versions(Thing(KINDS[name.kind], name.id), within(session))
        if 0 < number < name.number
    ]


def _settle(saved: Sequence[RecordName], deleted: Sequence[RecordName], session: Session) -> None:
    for statement, names in ((_FORGET, deleted), (_SETTLE, saved)):
        if names:
            within(session).executemany(statement, [(name.kind, name.id, name.number) for name in names])
