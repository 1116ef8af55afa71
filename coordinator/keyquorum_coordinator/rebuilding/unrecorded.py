"""Finds the things that the database has, and the store has no record of.

They are from a coordinator of an earlier release, or the store was replaced by an older copy.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.states import FINAL
from keyquorum_coordinator.rebuilding import losses
from keyquorum_coordinator.storage.data_tables import DataSetRow
from keyquorum_coordinator.storage.database import ArtifactRow, Database, JobRow
from keyquorum_coordinator.storage.index import things
from keyquorum_coordinator.storage.index.tables import LossRow, RecordRow
from keyquorum_coordinator.storage.index.things import Kind, Thing
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_runtime.blocks.records import RecordName
from keyquorum_runtime.system.logs import logger

__all__ = ["is_store_old", "note_unrecorded"]

_AT_ONCE: Final = 256
_NEWEST: Final = select(RecordRow).filter_by(settled=True).order_by(RecordRow.number.desc()).limit(1)

_log = logger()


async def is_store_old(database: Database, objects: ObjectStorage) -> bool:
    """Whether the store lacks the newest record that it has acknowledged. Raises ``STORAGE``."""
    name = await database.read(_newest)
    if name is None or await stored(objects.exists, name.path):
        return False
    return name == await database.read(_newest)  # another coordinator can have replaced it meanwhile


async def note_unrecorded(database: Database, objects: ObjectStorage, now: int, *, everything: bool) -> None:
    """Have a record written for each thing that has none, or for ``everything``. In that case, also note the things
    whose ciphertext is missing. Raises ``STORAGE``."""
    for kind in things.KINDS.values():
        after = ""
        while ids := await database.read(partial(_page, kind, after, everything)):
            after = ids[-1]
            holders = await database.read(partial(_with_ciphertext, kind, ids)) if everything else {}
            missing = [each for each, prefix in holders.items() if not await stored(objects.paths, prefix)]
            await database.write(partial(_note, kind, ids, missing, now))


def _newest(session: Session) -> RecordName | None:
    row = session.scalar(_NEWEST)
    return None if row is None else RecordName(row.number, row.kind, row.id)


def _page(kind: Kind, after: str, everything: bool, session: Session) -> list[str]:
    key = kind.main.c[kind.key]
    # An unusable record can be the only copy of a later state, so it is not replaced.
    unusable = select(LossRow.id).where(LossRow.kind == kind.name, LossRow.id == key, LossRow.number > 0)
    query = select(key).where(key > after, ~unusable.exists())
    if not everything:
        query = query.where(~select(RecordRow.id).where(RecordRow.kind == kind.name, RecordRow.id == key).exists())
    if kind is things.JOB:  # no one has heard that an upload in progress is safe
        query = query.where(JobRow.opening.is_not(None) | JobRow.state.in_(FINAL))
    if kind is things.POLICY:
        query = query.where(key != REVOCATIONS.name)
    return list(session.scalars(query.order_by(key).limit(_AT_ONCE)))


def _with_ciphertext(kind: Kind, ids: Sequence[str], session: Session) -> dict[str, str]:
    """Those of the things that have objects, each with their prefix."""
    if kind is things.DATA_SET:
        complete = select(DataSetRow.digest).where(DataSetRow.digest.in_(ids), DataSetRow.complete)
        return {each: f"data/{each}" for each in session.scalars(complete)}
    if kind is things.JOB:
        results = select(ArtifactRow.job_id).filter_by(kind="result", complete=True).where(ArtifactRow.job_id.in_(ids))
        return {each: f"jobs/{each}/result" for each in session.scalars(results)}
    return {}


def _note(kind: Kind, ids: Sequence[str], missing: Sequence[str], now: int, session: Session) -> None:
    for own_id in ids:
        things.changed(session, kind, own_id)
    session.execute(delete(LossRow).where(LossRow.kind == kind.name, LossRow.id.in_(ids), LossRow.number == 0))
    for own_id in missing:
        thing = Thing(kind, own_id)
        what = f"the store lacks the ciphertext of {losses.describe(thing, session)}"
        losses.note(thing, what, now, session)
        _log.error("rebuild.lost", what=what)
