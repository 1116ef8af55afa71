"""Enters a verified record into the database. Call this inside a transaction.

Invariant: a record changes only rows, and deletes no ciphertext. It never takes back a job's end, a rewrap, an
erasure or a revocation that the database has, whatever its number is. If the database lacks one of these, it takes
it even from an outranked record.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import delete, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.keys.epochs import EPOCH_STATES, retire_earlier
from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.jobs.stored.ledger_entries import result_entry
from keyquorum_coordinator.jobs.stored.states import FINAL
from keyquorum_coordinator.ledger.authority import TopicTable
from keyquorum_coordinator.ledger.contents import any_row
from keyquorum_coordinator.ledger.outbox import enter
from keyquorum_coordinator.rebuilding.data_sets import Evidence, merge_data_set
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_coordinator.sharing import revoked_rights
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import BulletinRow, JobRow, KeyRow, RosterRow
from keyquorum_coordinator.storage.errors import load_error
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import Tables, Thing
from keyquorum_coordinator.storage.index.records import newest_number
from keyquorum_coordinator.storage.index.tables import LossRow, RecordRow
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.errors import MalformedError, Reason

_Row = dict[str, Any]


def merge(thing: Thing, number: int, tables: Tables, evidence: Evidence, session: Session) -> None:
    """Raises :class:`MalformedError` if the rows contradict each other, and the errors of :func:`merge_data_set`."""
    same = {"kind": thing.kind.name, "id": thing.id}
    if session.get(RecordRow, {**same, "number": number}) is not None:  # another coordinator was faster
        return
    is_outranked = newest_number(session, thing) > number
    if not is_outranked:  # a change that has no number yet was never acknowledged
        session.execute(delete(RecordRow).filter_by(**same, number=0))
    try:
        if thing.kind is durable_objects.DATA_SET:
            before = durable_objects.rows_of(session, thing)
            after = merge_data_set(session, thing, number, tables, evidence)
            counts, is_taken = not is_outranked or after != before, after == tables
        else:
            counts = not is_outranked or _is_ahead(session, thing, tables)
            enter = _MERGES.get(thing.kind, _replace)
            is_taken = counts and (enter(session, thing, tables) if tables else _delete(session, thing))
        session.flush()
    except IntegrityError:
        raise MalformedError(Reason.MALFORMED, "the rows of the record contradict each other") from None
    if not counts:
        session.add(RecordRow(**same, number=number, settled=False))  # it is deleted as any earlier record
        return
    # The earlier records go, once the store has a record with the merged rows.
    session.execute(update(RecordRow).filter_by(**same).values(settled=False))
    session.execute(delete(LossRow).filter_by(**same))
    session.add(RecordRow(**same, number=number, settled=True))
    if is_outranked or not is_taken:
        durable_objects.changed(session, thing.kind, thing.id)


def _is_ahead(session: Session, thing: Thing, tables: Tables) -> bool:
    """Whether an outranked record has a step that cannot be taken back, and that the database lacks. The coordinator
    has then run without this copy of the store, and its own later record is the poorer one."""
    progress = _PROGRESS.get(thing.kind)
    if progress is None or not tables:
        return False
    main = thing.kind.main
    present = session.execute(select(main).where(main.c[thing.kind.key] == thing.id)).mappings().first()
    return present is not None and progress(tables[main.name][0]) > progress(dict(present))


def _replace(session: Session, thing: Thing, tables: Tables) -> bool:
    """Each such function returns false if the database knows better."""
    durable_objects.replace_rows(session, thing, tables)
    return True


def _delete(session: Session, thing: Thing) -> bool:
    if thing.kind in (
        durable_objects.CHANGE,
        durable_objects.ROSTER,
        durable_objects.POLICY,
        durable_objects.EPOCH,
    ):  # these are never deleted
        return False
    durable_objects.delete_rows(session, thing)
    return True


def _merge_change(session: Session, thing: Thing, tables: Tables) -> bool:
    row: _Row = tables["changes"][0]
    if session.scalar(select(ChangeRow.size).filter_by(content_sha256=thing.id)) is None:
        session.add(any_row(row["content"], row["stored_at"]))
    return True


def _merge_roster(session: Session, thing: Thing, tables: Tables) -> bool:
    if session.get(RosterRow, thing.id) is None:
        durable_objects.replace_rows(session, thing, tables)
    return True


def _merge_policy(session: Session, thing: Thing, tables: Tables) -> bool:
    row: _Row = tables["bulletins"][0]
    present = session.execute(select(BulletinRow.version, BulletinRow.digest).filter_by(kind=thing.id)).first()
    if present is not None and present.version >= row["version"]:
        return bool(present.digest == row["digest"])
    return _replace(session, thing, tables)


def _merge_epoch(session: Session, thing: Thing, tables: Tables) -> bool:
    row: _Row = tables["keys"][0]
    present = session.get(KeyRow, (row["key_id"], row["epoch"]))
    if present is not None and (present.ceremony_id != thing.id or _age(present.state) > _age(row["state"])):
        return False
    durable_objects.replace_rows(session, thing, tables)
    retire_earlier(within(session), row["key_id"], row["created_at"])
    return True


def _age(state: str) -> int:
    return EPOCH_STATES.index(state)


def _merge_grant(session: Session, thing: Thing, tables: Tables) -> bool:
    if session.scalar(select(GrantRow.revoked).filter_by(grant_id=thing.id)):
        return bool(tables["grants"][0]["revoked"])
    durable_objects.replace_rows(session, thing, tables)
    revoked_rights.mark_grants(session, TopicTable(within(session)), GrantRow.grant_id == thing.id)
    return True


def _merge_service(session: Session, thing: Thing, tables: Tables) -> bool:
    if session.scalar(select(ServiceRow.revoked).filter_by(service_id=thing.id)):
        return bool(tables["services"][0]["revoked"])
    durable_objects.replace_rows(session, thing, tables)
    revoked_rights.mark_services(session, TopicTable(within(session)), ServiceRow.service_id == thing.id)
    return True


def _merge_job(session: Session, thing: Thing, tables: Tables) -> bool:
    row: _Row = tables["jobs"][0]
    present = session.execute(select(JobRow.state, JobRow.statement).filter_by(job_id=thing.id)).first()
    if present is not None and present.state in FINAL:
        is_same_end = (row["state"], row["statement"]) == tuple(present)
        # An old database can end a job whose result it has missed.
        has_missed_result = present.statement is None and row["statement"] is not None and row["state"] in FINAL
        if not (is_same_end or has_missed_result):
            return False
    durable_objects.replace_rows(session, thing, tables)
    if row["state"] in FINAL:  # the leaf may have been lost with the outbox
        job = session.get_one(JobRow, thing.id)
        enter(session, result_entry(session, job, job.updated_at, load_error(job.error)), thing.id)
    return True


_PROGRESS: Final[dict[durable_objects.DurableKind, Callable[[_Row], int]]] = {
    durable_objects.POLICY: lambda row: row["version"],
    durable_objects.EPOCH: lambda row: _age(row["state"]),
    durable_objects.GRANT: lambda row: row["revoked"],
    durable_objects.SERVICE: lambda row: row["revoked"],
    durable_objects.JOB: lambda row: (row["state"] in FINAL) + (row["statement"] is not None),
}
"""For each kind, a measure of its main row that never falls."""
_MERGES: Final[dict[durable_objects.DurableKind, Callable[[Session, Thing, Tables], bool]]] = {
    durable_objects.CHANGE: _merge_change,
    durable_objects.ROSTER: _merge_roster,
    durable_objects.POLICY: _merge_policy,
    durable_objects.EPOCH: _merge_epoch,
    durable_objects.GRANT: _merge_grant,
    durable_objects.SERVICE: _merge_service,
    durable_objects.JOB: _merge_job,
}
