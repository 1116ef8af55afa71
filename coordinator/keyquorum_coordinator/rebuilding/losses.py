"""Names what could not be rebuilt, for the status. Each function that takes a session is one transaction."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.ledger.authority import TopicTable
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import Thing
from keyquorum_coordinator.storage.index.records import newest_number
from keyquorum_coordinator.storage.index.tables import LossRow, TopicRow
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.changes.owners import DataSetValue, ListedGrant, ListedService, ServiceValue, ended
from keyquorum_core.entries.types import ChangeEntry, ResultEntry, ResultOfRanks

SHOWN_SECONDS: Final = 3 * 86400
_NAMED: Final = 4
_REMEDY: Final = "Copy the store's newest copy over it (docs/guides/recover.md), or have the owners repeat this"


def note(thing: Thing, what: str, now: int, session: Session, *, number: int = 0) -> None:
    """``number`` is that of the thing's unusable record. The loss ends when its owner makes the thing again."""
    row = session.get(LossRow, (thing.kind.name, thing.id))
    if row is None or row.number < number:
        session.merge(LossRow(kind=thing.kind.name, id=thing.id, number=number, what=what, noticed_at=now))


def describe(thing: Thing, session: Session) -> str:
    """The thing as its owner knows it."""
    if thing.kind is durable_objects.DATA_SET and (row := session.get(DataSetRow, thing.id)) is not None:
        return f"data set {row.owner}/{row.name}"
    return f"{thing.kind.name.replace('-', ' ')} {thing.id}"


def summary(now: int, session: Session) -> str:
    """The losses of the last three days in one line. Empty if there are none."""
    recent = LossRow.noticed_at > now - SHOWN_SECONDS
    count = session.scalar(select(func.count()).where(recent)) or 0
    if not count:
        return ""
    named = session.scalars(select(LossRow.what).where(recent).order_by(LossRow.kind, LossRow.id).limit(_NAMED)).all()
    more = f"; and {count - len(named)} more, which the coordinator's log names" if count > len(named) else ""
    return f"{'; '.join(named)}{more}. {_REMEDY}"


def among_entries(leaves: Sequence[bytes]) -> tuple[list[ChangeEntry], list[str]]:
    """The changes that list data sets and services, and the ids of the jobs that have completed."""
    changes = [each for each in ChangeEntry.among(leaves) if each.kind in (DataSetValue.KIND, ServiceValue.KIND)]
    results = [*ResultEntry.among(leaves), *ResultOfRanks.among(leaves)]
    return changes, [each.job_id for each in results if each.outcome == "completed"]


def find_missing(changes: Sequence[ChangeEntry], job_ids: Sequence[str], now: int, session: Session) -> list[str]:
    """Note what these leaves name, if neither the database nor the store knows it. Returns these losses."""
    session.execute(delete(LossRow).where(LossRow.noticed_at <= now - SHOWN_SECONDS))
    named = [(Thing(durable_objects.JOB, each), f"the result of job {each}") for each in job_ids]
    for change in changes:
        named += _listed(change, now, session)
    lost = []
    for thing, what in named:
        is_known = newest_number(session, thing) or _exists(thing, session)
        if not is_known:
            lost.append(f"{what} is in the ledger, but not in the store")
            note(thing, lost[-1], now, session)
    return lost


def _exists(thing: Thing, session: Session) -> bool:
    key = thing.kind.main.c[thing.kind.key]
    return session.scalar(select(key).where(key == thing.id)) is not None


def _listed(change: ChangeEntry, now: int, session: Session) -> Iterator[tuple[Thing, str]]:
    """What this change lists, if it is still in force."""
    if session.scalar(select(TopicRow.content_sha256).filter_by(tag=change.topic_sha256)) != change.content_sha256:
        return
    content = session.get_one(ChangeRow, change.content_sha256).content
    state = TopicTable(within(session))
    value = DataSetValue.of(content) if change.kind == DataSetValue.KIND else ServiceValue.of(content)
    name = f"{value.owner}/{value.name}"

    def running(entries: Iterable[ListedGrant | ListedService]) -> list[str]:
        in_date = (entry.id for entry in entries if entry.not_after > now)
        return [entry_id for entry_id in in_date if not state.newest(ended(value.identity, entry_id))]

    if isinstance(value, ServiceValue):
        stored = select(ServiceRow.service_id).filter_by(owner=value.owner, name=value.name, revoked=False)
        if (services := running(value.services)) and session.scalar(stored.limit(1)) is None:
            yield Thing(durable_objects.SERVICE, services[-1]), f"service {name}"
        return
    for listed in value.versions:
        reference = name if listed.digest == value.digest else f"{name}@{listed.version}"
        yield Thing(durable_objects.DATA_SET, listed.digest), f"data set {reference}"
        for grant_id in running(listed.grants):
            yield Thing(durable_objects.GRANT, grant_id), f"grant {grant_id} for {reference}"
