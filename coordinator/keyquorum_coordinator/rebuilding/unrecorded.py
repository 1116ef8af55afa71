"""Finds the things that have no record yet, and those whose ciphertext the store lacks. Functions raise ``STORAGE``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from sqlalchemy import Select, delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.jobs.stored.states import UNFINISHED
from keyquorum_coordinator.rebuilding import losses
from keyquorum_coordinator.storage.database import ArtifactRow, Database, JobRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import DurableKind, Thing
from keyquorum_coordinator.storage.index.tables import LossRow, RecordRow
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_runtime.system.logs import logger

_AT_ONCE: Final = 256

_log = logger()


async def note_unrecorded(database: Database) -> None:
    """Have a record written for each thing that has none, except for :func:`finished_jobs`. These things are from an
    earlier release."""
    for kind in durable_objects.KINDS.values():
        after = ""
        while ids := await database.read(partial(_page, kind, after)):
            after = ids[-1]
            await database.write(partial(note_changed, kind, ids))


def finished_jobs(after: str, session: Session) -> list[str]:
    """The ids of some finished jobs without a record. They follow the id ``after``, in order."""
    # With a list of the final states, the database would sort all finished jobs for each page.
    return list(session.scalars(_unrecorded(durable_objects.JOB, after).where(JobRow.state.not_in(UNFINISHED))))


def note_changed(kind: DurableKind, ids: Sequence[str], session: Session) -> None:
    """Note that these things need a record."""
    for own_id in ids:
        durable_objects.changed(session, kind, own_id)


async def check_ciphertext(database: Database, objects: ObjectStorage, some: Sequence[Thing], now: int) -> None:
    """Note a loss for each of these things whose objects are missing, and end it for the others."""
    prefixes = await database.read(partial(_prefixes, some))
    lost = {thing for thing, prefix in prefixes.items() if not await stored(objects.paths, prefix)}
    await database.write(partial(_note_lost, lost, prefixes.keys() - lost, now))


async def check_lost_ciphertext(database: Database, objects: ObjectStorage, now: int) -> None:
    """The store may have been repaired since a loss was noted."""
    query = select(LossRow.kind, LossRow.id).filter_by(number=0)
    rows = await database.read(lambda session: session.execute(query).all())
    for first in range(0, len(rows), _AT_ONCE):
        some = [Thing(durable_objects.KINDS[kind], own_id) for kind, own_id in rows[first : first + _AT_ONCE]]
        await check_ciphertext(database, objects, some, now)


def _unrecorded(kind: DurableKind, after: str) -> Select[tuple[str]]:
    key = kind.main.c[kind.key]
    # An unusable record can be the only copy of a later state, so it is not replaced.
    unusable = select(LossRow.id).where(LossRow.kind == kind.name, LossRow.id == key, LossRow.number > 0)
    recorded = select(RecordRow.id).where(RecordRow.kind == kind.name, RecordRow.id == key)
    return select(key).where(key > after, ~unusable.exists(), ~recorded.exists()).order_by(key).limit(_AT_ONCE)


def _page(kind: DurableKind, after: str, session: Session) -> list[str]:
    query = _unrecorded(kind, after)
    if kind is durable_objects.JOB:  # no one has heard that an upload in progress is safe
        query = query.where(JobRow.state.in_(UNFINISHED), JobRow.opening.is_not(None))
    if kind is durable_objects.POLICY:
        query = query.where(kind.main.c[kind.key] != REVOCATIONS.name)
    return list(session.scalars(query))


def _prefixes(some: Sequence[Thing], session: Session) -> dict[Thing, str]:
    """Those of the things that have objects, each with their prefix."""
    digests = [each.id for each in some if each.kind is durable_objects.DATA_SET]
    job_ids = [each.id for each in some if each.kind is durable_objects.JOB]
    data_sets = select(DataSetRow.digest).where(DataSetRow.digest.in_(digests), DataSetRow.complete)
    results = select(ArtifactRow.job_id).filter_by(kind="result", complete=True).where(ArtifactRow.job_id.in_(job_ids))
    prefixes = {Thing(durable_objects.DATA_SET, each): f"data/{each}" for each in session.scalars(data_sets)}
    return prefixes | {Thing(durable_objects.JOB, each): f"jobs/{each}/result" for each in session.scalars(results)}


def _note_lost(lost: set[Thing], present: set[Thing], now: int, session: Session) -> None:
    for thing in present:
        session.execute(delete(LossRow).filter_by(kind=thing.kind.name, id=thing.id, number=0))
    for thing in lost:
        what = f"the store lacks the ciphertext of {losses.describe(thing, session)}"
        losses.note(thing, what, now, session)
        _log.error("rebuild.lost", what=what)
