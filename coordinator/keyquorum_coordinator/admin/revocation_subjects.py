"""What the coordinator knows of a subject that custodians may not know: a job that waits, or an owner that is gone."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import BulletinRow, JobRow
from keyquorum_core.changes import owners, transfers
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.subjects import MAX_FOUND, KnownSubject
from keyquorum_protos.v1 import coordinator_pb2 as pb


def _of_change(content: bytes) -> PublicIdentity:
    change = peek_bulletin(content)
    if change.kind == owners.JobCancellation.KIND:
        raise RefusedError(Reason.UNKNOWN_OWNER, "a cancellation can have a delegate's identity")
    if change.kind == transfers.ACCEPTANCE:
        return transfers.Acceptance.read(change).identity
    return owners.KINDS.get(change.kind, transfers.OwnerTransfer).read(change).identity


_TRACES: Final[tuple[tuple[Any, Any, Any, Callable[[bytes], PublicIdentity]], ...]] = (
    (
        DataSetRow.owner,
        DataSetRow.created_at,
        DataSetRow.header,
        lambda each: DataSetHeader.open(each).description.owner_identity,
    ),
    (ChangeRow.owner, ChangeRow.stored_at, ChangeRow.content, _of_change),
    (ServiceRow.owner, ServiceRow.number, ServiceRow.manifest, lambda each: peek_manifest(each).owner_identity),
    (JobRow.owner, JobRow.created_at, JobRow.manifest, lambda each: peek_manifest(each).owner_identity),
)
"""For each table with owners' documents: the columns with the name, the order and the document, and its reader."""


def find_subject(target: str, text: str, session: Session) -> pb.FindSubjectResponse:
    """``text`` comes from :func:`keyquorum_core.subjects.plain`."""
    if target == "job":
        queries = select(JobRow.owner).filter_by(job_id=text), select(ServiceRow.owner).filter_by(service_id=text)
        return pb.FindSubjectResponse(known=any(session.scalar(each) for each in queries))
    if target == "policy":
        return pb.FindSubjectResponse(known=bool(session.scalar(select(BulletinRow.kind).filter_by(digest=text))))
    if target != "owner":
        return pb.FindSubjectResponse()
    found = {(name, each) for name, each in _owners(session) if KnownSubject.owner(each, name).matches(text)}
    return pb.FindSubjectResponse(
        owners=[pb.KnownOwner(name=name, identity=identity.to_bytes()) for name, identity in found][:MAX_FOUND]
    )


def _owners(session: Session) -> Iterator[tuple[str, PublicIdentity]]:
    """The identities in each owner's oldest and newest documents."""
    for owner, order, document, read in _TRACES:
        for name in session.scalars(select(owner).where(owner != "").distinct()).all():
            for first in (order.asc(), order.desc()):
                with suppress(KeyquorumError):
                    yield (
                        name,
                        read(
                            session.execute(select(document).where(owner == name).order_by(first).limit(1)).scalar_one()
                        ),
                    )
