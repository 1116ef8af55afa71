"""The end of each service's encrypted output (docs/spec/service.md, "Logs"). Each function is one transaction.

A new piece alone causes no record in the store. The service's next record has it, and an agent's leave causes one.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import ColumnElement, delete, exists, func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.services.agents import describe
from keyquorum_coordinator.services.tables import ReplicaRow, ServiceLogRow, ServiceRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.encoding.names import SHA256_HEX, check, within
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.artifact import ciphertext_size
from keyquorum_core.job.live_artifacts import MAX_PIECE
from keyquorum_protos.v1 import services_pb2 as pb
from keyquorum_protos.v1.coordinator_pb2 import LogPiece

_LOG_BYTES: Final = 1 << 20
_VERSION_BYTES: Final = 4 << 20
_PAGE_BYTES: Final = 1 << 20
_REVOKED_VERSIONS: Final = 4
_COST: Final = func.length(ServiceLogRow.content) + 1024
"""What a piece counts towards the limits. The constant bounds the number of rows."""


def append(service_id: str, agent: str, piece: LogPiece, session: Session) -> None:
    """Raises :class:`RefusedError` (``ROLE``) and :class:`MalformedError`. A repeated piece changes nothing."""
    check(SHA256_HEX, piece.signer, "name of a log")
    within(piece.offset, "offset in a log")
    within(len(piece.content), "size of a piece of a log", 1, ciphertext_size(MAX_PIECE))
    place = session.get(ReplicaRow, (service_id, agent))
    # A worker without accepted evidence could push the real output out.
    if place is None or not place.leased:
        raise RefusedError(Reason.ROLE, f"{agent} has no lease for service {service_id}")
    of_version = ServiceLogRow.service_id == service_id
    of_log = of_version & (ServiceLogRow.agent == agent) & (ServiceLogRow.signer == piece.signer)
    if session.scalar(select(exists().where(of_log, ServiceLogRow.start >= piece.offset))):
        return
    number = 1 + (session.scalar(select(func.max(ServiceLogRow.number)).where(of_version)) or 0)
    stored = {"signer": piece.signer, "start": piece.offset, "content": piece.content}
    session.add(ServiceLogRow(service_id=service_id, number=number, agent=agent, **stored))
    session.flush()
    _keep_end(of_log, _LOG_BYTES, session)
    _keep_end(of_version, _VERSION_BYTES, session)


def _keep_end(which: ColumnElement[bool], most: int, session: Session) -> None:
    """This deletes a quarter more than necessary, so that the next pieces need no deletion."""
    if (session.scalar(select(func.sum(_COST)).where(which)) or 0) <= most:
        return
    left = most * 3 // 4
    newest_first = select(ServiceLogRow.number, _COST).where(which).order_by(ServiceLogRow.number.desc())
    for number, cost in session.execute(newest_first).all():
        if (left := left - cost) < 0:
            session.execute(delete(ServiceLogRow).where(which, ServiceLogRow.number <= number))
            return


def page(service: ServiceRow, after: int, now: int, session: Session) -> pb.ReadServiceLogResponse:
    later = (ServiceLogRow.service_id == service.service_id) & (ServiceLogRow.number > after)
    is_over = service.revoked or service.not_after <= now
    answer = pb.ReadServiceLogResponse(ended=is_over and not describe(service, now, session).running)
    left = _PAGE_BYTES
    for row in session.scalars(select(ServiceLogRow).where(later).order_by(ServiceLogRow.number)).all():
        piece = LogPiece(signer=row.signer, offset=row.start, content=row.content)
        answer.pieces.add(number=row.number, agent=row.agent, piece=piece)
        if (left := left - len(row.content)) <= 0:
            break
    return answer


def record(service_id: str, agent: str, session: Session) -> None:
    """Have the output of an agent that leaves written to the store. Call this while the agent has its place."""
    has_output = exists().where(ServiceLogRow.service_id == service_id, ServiceLogRow.agent == agent)
    if session.get(ReplicaRow, (service_id, agent)) is not None and session.scalar(select(has_output)):
        durable_objects.changed(session, durable_objects.SERVICE, service_id)


def forget_old_versions(owner: str, name: str, session: Session) -> None:
    """Only the last few revoked versions of a service keep their output."""
    has_output = exists().where(ServiceLogRow.service_id == ServiceRow.service_id)
    revoked = select(ServiceRow.service_id).filter_by(owner=owner, name=name, revoked=True).where(has_output)
    for service_id in session.scalars(revoked.order_by(ServiceRow.number.desc())).all()[_REVOKED_VERSIONS:]:
        session.execute(delete(ServiceLogRow).filter_by(service_id=service_id))
        durable_objects.changed(session, durable_objects.SERVICE, service_id)
