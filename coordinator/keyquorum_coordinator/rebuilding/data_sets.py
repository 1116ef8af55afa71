"""Decides between a data set's rows in the database and those in a record (docs/spec/records.md, "Merging").

The order of records decides only where nothing could be lost by it. The ledger decides which digest has a name, whether
a data set was removed, and which of two headers is still needed. Call these functions inside a transaction.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data import catalogue, retained_headers
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.jobs.stored.states import UNFINISHED
from keyquorum_coordinator.ledger.authority import TopicTable
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import Tables, Thing
from keyquorum_coordinator.storage.index.records import newest_number
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.changes.epochs import ERASED, epoch_topic
from keyquorum_core.changes.owners import VERSIONS_SINCE, DataSetValue, data_set_topic, replaced
from keyquorum_core.changes.state import InForce
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_runtime.blocks.records import Value

_Row = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Evidence:
    """What the caller has found out before the transaction."""

    is_ledger_current: bool = False
    has_ciphertext: bool | None = None
    """Whether the store has objects of the data set, or None if the caller has not looked."""


class CiphertextNeededError(Exception):
    """Repeat the transaction after looking for the data set's objects."""


class LedgerNeededError(Exception):
    """The two states contradict each other. Repeat the transaction when the database has followed the whole ledger."""


def merge_data_set(session: Session, thing: Thing, number: int, tables: Tables, evidence: Evidence) -> Tables:
    """Enter the record with this number, which the database does not know yet. Returns the resulting rows."""
    present = durable_objects.rows_of(session, thing)
    known = newest_number(session, thing)
    older, newer = (present, tables) if number > known else (tables, present)
    ledger = _Ledger(session, evidence)
    if older and newer:
        merged = _combine(older, newer, ledger)
    elif older:
        merged = older if ledger.is_still_stored(_row(older)) else {}
    elif newer and known:
        merged = {} if ledger.has_removed(_row(newer)) else newer
    else:
        merged = newer

    if merged and present and number < known and _row(present)["epoch"] < _row(merged)["epoch"]:
        merged = _with_retained_headers(session, thing, merged)
    if merged:
        merged = _with_name(session, merged, max(number, known), ledger)
    if merged != present:
        durable_objects.replace_rows(session, thing, merged)
    return merged


def _combine(older: Tables, newer: Tables, ledger: _Ledger) -> Tables:
    """The rows of a data set that exists in both states."""
    chosen = newer if _row(older)["epoch"] == _row(newer)["epoch"] else _with_needed_header(older, newer, ledger)
    is_complete = _row(newer)["complete"]
    if _row(older)["complete"] and not is_complete:
        is_complete = ledger.is_still_stored(_row(older))
    return _changed(chosen, name=_row(newer)["name"], complete=is_complete)


def _with_needed_header(older: Tables, newer: Tables, ledger: _Ledger) -> Tables:
    """The later epoch wins, because a rewrap releases the earlier one. The exception is an old file that was pushed
    again after a removal, since the removal has released the later epoch."""
    low, high = sorted((older, newer), key=lambda tables: _row(tables)["epoch"])
    if _row(low)["created_at"] <= _row(high)["created_at"]:
        return high
    is_low_erased = ledger.has_erased(_row(low))
    if is_low_erased != ledger.has_erased(_row(high)):
        return high if is_low_erased else low
    return low if ledger.may_have_removed(_row(high)) else high


def _with_retained_headers(session: Session, thing: Thing, merged: Tables) -> Tables:
    """The rewrap in another copy of the store did not know the jobs and services that need the present header."""
    retained_headers.keep(session.get_one(DataSetRow, thing.id), _row(merged)["epoch"], UNFINISHED, session)
    session.flush()
    session.expunge_all()
    both = (*merged.get("service_headers", ()), *durable_objects.rows_of(session, thing).get("service_headers", ()))
    by_user = {row["service_id"]: row for row in both}
    return {**merged, "service_headers": list(by_user.values())} if by_user else merged


def _with_name(session: Session, merged: Tables, number: int, ledger: _Ledger) -> Tables:
    """If another data set has the same name, the loser stays stored under its digest. Versions share a name."""
    row = _row(merged)
    holder = session.scalar(select(DataSetRow.digest).filter_by(owner=row["owner"], name=row["name"]))
    if holder is None or holder == row["digest"] or (row["name"] != row["digest"] and ledger.has_versions):
        return merged
    rival = Thing(durable_objects.DATA_SET, holder)
    rivals_claim = ledger.names(_row(durable_objects.rows_of(session, rival))), newest_number(session, rival)
    if row["name"] != row["digest"] and rivals_claim > (ledger.names(row), number):
        return _with_name(session, _changed(merged, name=row["digest"]), number, ledger)
    catalogue.unname(holder, session)
    return merged


def _row(tables: Tables) -> _Row:
    return tables["data_sets"][0]


def _changed(tables: Tables, **columns: Value) -> Tables:
    return {**tables, "data_sets": [_row(tables) | columns]}


@dataclass
class _Ledger:
    """What the ledger says about the data set in a row. Each question can raise :class:`LedgerNeededError`."""

    session: Session
    evidence: Evidence

    @property
    def has_versions(self) -> bool:
        return self._state.roster is not None and self._state.roster.is_at_least(VERSIONS_SINCE)

    def names(self, row: _Row) -> bool:
        value = self._value(row)
        return value is not None and row["digest"] in DataSetValue.of(value.content).digests

    def is_still_stored(self, row: _Row) -> bool:
        """Whether it has its name and its objects. A removal deletes the objects before it writes its record."""
        if self.evidence.has_ciphertext is None:
            raise CiphertextNeededError
        return self.evidence.has_ciphertext and self.names(row)

    def has_removed(self, row: _Row) -> bool:
        """Whether its name was removed after it was stored. A push enters the ledger only as its last step."""
        value = self._value(row)
        if value is None:
            return False
        if not (digests := DataSetValue.of(value.content).digests):
            return _is_since(value, row)
        return self.has_versions and row["digest"] not in digests and self.may_have_removed(row)

    def may_have_removed(self, row: _Row) -> bool:
        """Whether it can have been removed since it was stored. The ledger lacks the names of older rosters."""
        about = DataSetHeader.open(row["header"]).description
        mark = self._state.newest(replaced(about.owner_identity, about.owner, about.name))
        return self._value(row) is None if mark is None else _is_since(mark, row)

    def has_erased(self, row: _Row) -> bool:
        epoch = self._state.newest(epoch_topic(row["key_id"], row["epoch"]))
        return epoch is not None and epoch.value == ERASED

    def _value(self, row: _Row) -> InForce | None:
        about = DataSetHeader.open(row["header"]).description
        return self._state.newest(data_set_topic(about.owner_identity, about.owner, about.name))

    @cached_property
    def _state(self) -> TopicTable:
        if not self.evidence.is_ledger_current:
            raise LedgerNeededError
        return TopicTable(within(self.session))


def _is_since(change: InForce, row: _Row) -> bool:
    return bool(peek_bulletin(change.content).issued_at >= row["created_at"])
