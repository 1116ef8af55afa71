"""Marks the grants and services that an owner's change ends, so that the coordinator stops offering them.

Custodians refuse them whatever these marks say. Each function is one transaction.
"""

from __future__ import annotations

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs import services
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.data_tables import DataSetRow
from keyquorum_coordinator.storage.sealing_tables import GrantRow
from keyquorum_coordinator.storage.service_tables import ServiceRow
from keyquorum_core.changes.owners import DataSetValue, Withdrawal
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_core.release.key_request import peek_request

__all__ = ["is_unseen", "replace_grants", "withdraw"]


def is_unseen(digest: str, session: Session) -> bool:
    """Whether the coordinator has not stored this change yet."""
    return session.scalar(select(ChangeRow.digest).filter_by(digest=digest).limit(1)) is None


def withdraw(value: Withdrawal, digest: str, session: Session, *, is_old: bool = False) -> None:
    """Anyone who has the owner's TLS key can sign a withdrawal, so it ends only what its identity has made."""
    for grant in session.scalars(
        select(GrantRow).filter_by(owner=value.owner).where(GrantRow.grant_id.in_(value.ends))
    ):
        data = session.get(DataSetRow, grant.data_sha256)
        grant.revoked |= data is None or DataSetHeader.open(data.header).description.owner_identity == value.identity
    # The ledger ignores a repeated withdrawal, so its name must not end later services.
    is_new = not is_old and is_unseen(digest, session)
    for row in session.scalars(select(ServiceRow).filter_by(owner=value.owner, revoked=False)).all():
        asked = peek_request(row.manifest)
        if asked.document.owner_identity != value.identity:
            continue
        is_listed = isinstance(asked.document, Manifest) and asked.document.service.listed
        by_name = row.name == value.service and (not is_listed or (is_new and not value.spares_listed))
        if by_name or revocation_id(asked.binding().subject) in value.ends:
            services.revoke(row.owner, row.service_id, session)


def replace_grants(before: DataSetValue | None, value: DataSetValue, now: int, session: Session) -> None:
    """``value`` has replaced ``before``."""
    earlier = set() if before is None else before.ids
    new = [each for each in value.grants if each.id not in earlier]
    digests = {value.digest} if before is None else {value.digest, before.digest}
    query = select(GrantRow).filter_by(owner=value.owner, revoked=False)
    for row in session.scalars(query.where(GrantRow.data_sha256.in_(digests), GrantRow.not_after > now)):
        if row.grant_id in value.ids:
            continue
        # A thief of the TLS key, or a member with other names, could put this digest into a list of its own.
        if not _is_list_of(value, session.get(DataSetRow, row.data_sha256)):
            continue
        grant = Grant.peek(row.envelope)
        outdated = not grant.listed and any(each.to == grant.to and grant.issued_at <= each.issued_at for each in new)
        row.revoked = row.grant_id in earlier or outdated or row.data_sha256 != value.digest


def _is_list_of(value: DataSetValue, data: DataSetRow | None) -> bool:
    """Whether custodians look for the data set's grants in this list. True for a removed data set."""
    if data is None:
        return True
    about = DataSetHeader.open(data.header).description
    return (about.owner_identity, about.name) == (value.identity, value.name)
