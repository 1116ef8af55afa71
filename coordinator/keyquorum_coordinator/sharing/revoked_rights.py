"""Marks the grants and services that the ledger has ended, so that the coordinator stops offering them.

Custodians refuse them whatever these marks say. An end never leaves the ledger. So the result is the same whether a row
or its end comes first. Call each function inside a transaction.
"""

from __future__ import annotations

from sqlalchemy import ColumnElement, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.services import store
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.changes.owners import (
    DataSetValue,
    ServiceValue,
    Withdrawal,
    data_set_topic,
    ended,
    granted,
    replaced,
    withdrawn,
)
from keyquorum_core.changes.state import Effect, LedgerState
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.job.service import revocation_id_of


def follow(session: Session, state: LedgerState, effect: Effect, content: bytes) -> None:
    """Mark what this valid change ends."""
    kind = effect.topic.kind
    ids = [each.name for each in effect.derived_entries if each.kind == "ended"]
    if kind == DataSetValue.KIND:
        value = DataSetValue.of(content)
        named = select(DataSetRow.digest).filter_by(owner=value.owner, name=value.name)
        # These can be from before the ledger had lists.
        mark_grants(session, state, GrantRow.data_sha256.in_([value.digest, *session.scalars(named)]))
        mark_grants(session, state, GrantRow.grant_id.in_(ids) & (GrantRow.owner == value.owner), value.identity)
    elif kind == ServiceValue.KIND and ids:
        listed = ServiceValue.of(content)
        mark_services(session, state, (ServiceRow.owner == listed.owner) & (ServiceRow.name == listed.name))
    elif kind == Withdrawal.KIND:
        withdrawal = Withdrawal.of(content)
        own = GrantRow.grant_id.in_(ids) & (GrantRow.owner == withdrawal.owner)
        mark_grants(session, state, own, withdrawal.identity)
        mark_services(session, state, ServiceRow.owner == withdrawal.owner)


def mark_grants(
    session: Session, state: LedgerState, which: ColumnElement[bool], identity: PublicIdentity | None = None
) -> None:
    """Only the identity in the data set's header can end a grant. ``identity`` stands in if the data set is gone."""
    for row in session.scalars(select(GrantRow).where(which, ~GrantRow.revoked)).all():
        header = session.scalar(select(DataSetRow.header).filter_by(digest=row.data_sha256))
        if header is not None:
            row.revoked = _has_ended(Grant.peek(row.envelope), DataSetHeader.open(header), state)
        elif identity is not None:
            row.revoked = state.newest(ended(identity, row.grant_id)) is not None
        if row.revoked:
            durable_objects.changed(session, durable_objects.GRANT, row.grant_id)


def mark_services(session: Session, state: LedgerState, which: ColumnElement[bool]) -> None:
    running = select(ServiceRow.service_id, ServiceRow.manifest).where(which, ~ServiceRow.revoked)
    for service_id, envelope in session.execute(running).all():
        manifest = peek_manifest(envelope)
        marks = [ended(manifest.owner_identity, revocation_id_of(service_id))]
        if not manifest.service.listed:
            marks.append(withdrawn(manifest.owner_identity, manifest.owner, manifest.service.name))
        if any(map(state.newest, marks)):
            store.revoke(manifest.owner, service_id, session)


def _has_ended(grant: Grant, header: DataSetHeader, state: LedgerState) -> bool:
    about = header.description
    if state.newest(ended(about.owner_identity, grant.id)) is not None:
        return True
    named = state.newest(data_set_topic(about.owner_identity, about.owner, about.name))
    # The other marks end only a grant from before the ledger had lists.
    if grant.listed or (named is not None and grant.id in DataSetValue.of(named.content).ids):
        return False
    if state.newest(replaced(about.owner_identity, about.owner, about.name)) is not None:
        return True
    later = granted(about.owner_identity, header.digest, grant.to)
    return state.newest(later) is not None and grant.issued_at <= later.read(state.newest(later))
