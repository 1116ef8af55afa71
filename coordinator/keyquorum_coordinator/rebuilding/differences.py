"""Compares the names of the store's records with those that the database knows. Functions raise ``STORAGE``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import NamedTuple

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import Thing
from keyquorum_coordinator.storage.index.records import newest_number
from keyquorum_coordinator.storage.index.tables import LossRow, RecordRow
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_runtime.blocks.records import PER_FOLDER, PREFIX, RecordName, folder_of


class RecordDifference(NamedTuple):
    """Of one folder, each list in order."""

    unknown: list[RecordName]
    """Only the store has these."""
    missing: list[RecordName]
    """The store has acknowledged these and lacks them, and no later record has replaced them."""


async def differences(
    database: Database, objects: ObjectStorage, position: int, *, with_gaps: bool = False
) -> AsyncIterator[RecordDifference]:
    """The folders that differ, from the one that has the last record up to this position.

    ``with_gaps`` also compares the earlier folders at which the database's numbers jump. A copy of the store that was
    put back has the later records of an earlier generation there."""
    first, known = await database.read(partial(_folders, position, with_gaps))
    folders = known | {int(each) for each in await stored(objects.folders, PREFIX) if each.isdecimal()}
    for folder in sorted(folders):
        if folder < first and not (with_gaps and {folder, folder + 1} - known):
            continue
        # Records are written and deleted meanwhile. So the database is read before and after the listing.
        before = await database.read(partial(_known, folder))
        names = map(RecordName.of, await stored(objects.paths, f"{PREFIX}/{folder}"))
        listed = {each for each in names if each is not None and each.kind in durable_objects.KINDS}
        unknown = listed - before.keys()
        if unknown:
            unknown -= (await database.read(partial(_known, folder))).keys()
        absent = [name for name, is_settled in before.items() if is_settled and name not in listed]
        missing = await database.read(partial(_newest, absent)) if absent else []
        if unknown or missing:
            yield RecordDifference(sorted(unknown), sorted(missing))


def _folders(position: int, with_earlier: bool, session: Session) -> tuple[int, set[int]]:
    last = session.scalar(select(func.max(RecordRow.number)).where(RecordRow.number <= position, RecordRow.settled))
    first = folder_of(last or 0)
    lowest = 0 if with_earlier else first * PER_FOLDER
    query = select(RecordRow.number // PER_FOLDER).where(RecordRow.number >= lowest).distinct()
    return first, set(session.scalars(query))


def _known(folder: int, session: Session) -> dict[RecordName, bool]:
    """The names in this folder, each with whether it is settled. An unusable record is known too."""
    low, high = max(1, folder * PER_FOLDER), (folder + 1) * PER_FOLDER - 1
    unusable = select(LossRow.number, LossRow.kind, LossRow.id).where(LossRow.number.between(low, high))
    usable = select(RecordRow.number, RecordRow.kind, RecordRow.id, RecordRow.settled)
    rows = session.execute(usable.where(RecordRow.number.between(low, high)))
    known = {RecordName(number, kind, own_id): is_settled for number, kind, own_id, is_settled in rows}
    return dict.fromkeys((RecordName(*each) for each in session.execute(unusable)), False) | known


def _newest(names: Sequence[RecordName], session: Session) -> list[RecordName]:
    return [
        each
        for each in names
        if newest_number(session, Thing(durable_objects.KINDS[each.kind], each.id)) == each.number
    ]
