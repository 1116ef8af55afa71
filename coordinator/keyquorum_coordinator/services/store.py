"""Stored services. Each function is one transaction."""

from __future__ import annotations

from typing import Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data import retained_headers
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.jobs.stored.row_updates import check_quarantine
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.jobs.stored.store import NewJob
from keyquorum_coordinator.services import agents, logs
from keyquorum_coordinator.services.agents import describe, is_serving, reserve_for_trial
from keyquorum_coordinator.services.tables import ReplicaRow, ServiceRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.generations import generation_of
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import JOB_ID, PRINCIPAL, check
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.times import moment
from keyquorum_protos.v1 import services_pb2 as pb

_MAX_SERVICES: Final = 1000  # of each owner, without those that are revoked
_KEPT_SECONDS: Final = 30 * 86400  # after a revoked service's end date
_PAGE: Final = 10


def add(new: NewJob, name: str, request: pb.CreateServiceRequest, now: int, session: Session) -> pb.StoredService:
    """Store a service. Raises ``QUOTA``."""
    own = ServiceRow.owner == new.owner
    durable_objects.delete_all(
        session, durable_objects.SERVICE, own, ServiceRow.revoked, ServiceRow.not_after < now - _KEPT_SECONDS
    )
    row = session.get(ServiceRow, new.job_id)
    if row is None:
        if session.execute(select(func.count()).where(own, ~ServiceRow.revoked)).scalar_one() >= _MAX_SERVICES:
            raise RefusedError(Reason.QUOTA, f"you have {_MAX_SERVICES} services", next_step="Revoke old ones.")
        # The newest service has the name, also when a copy of the store brings back those of an earlier generation.
        highest = max(session.scalar(select(func.max(ServiceRow.number)).where(own)) or 0, generation_of(session))
        row = ServiceRow(
            service_id=new.job_id,
            owner=new.owner,
            number=highest + 1,
            name=name,
            key_id=new.key_id,
            epoch=new.epoch,
            not_after=new.not_after,
            replicas=request.replicas if request.HasField("replicas") else None,
            revoked=False,
            problem="",
            stopped="",
            stopped_at=0,
            manifest=new.manifest,
            bundle=request.bundle,
        )
        session.add(row)
        logs.forget_old_versions(new.owner, name, session)
        if request.trial:
            reserve_for_trial(row, now, session)
        durable_objects.changed(session, durable_objects.SERVICE, row.service_id)
    return _message(row, now, session)


def page(owner: str, after: int, now: int, session: Session) -> pb.ListServicesResponse:
    query = select(ServiceRow).filter_by(owner=owner).where(ServiceRow.number > after).order_by(ServiceRow.number)
    rows = session.scalars(query.limit(_PAGE)).all()
    return pb.ListServicesResponse(services=[_message(row, now, session) for row in rows])


def scale(owner: str, service_id: str, replicas: int, now: int, session: Session) -> pb.StoredService:
    row = _owned(owner, service_id, session)
    row.replicas = replicas
    durable_objects.changed(session, durable_objects.SERVICE, service_id)
    return _message(row, now, session)


def read_log(owner: str, service_id: str, after: int, now: int, session: Session) -> pb.ReadServiceLogResponse:
    return logs.page(_owned(owner, service_id, session), after, now, session)


def leave(service_id: str, agent: str, why: str, now: int, session: Session) -> None:
    logs.record(service_id, agent, session)
    agents.leave(service_id, agent, session, why=why, now=now)


def revoke(owner: str, service_id: str, session: Session) -> None:
    row = _owned(owner, service_id, session)
    row.revoked, row.bundle = True, b""
    durable_objects.changed(session, durable_objects.SERVICE, service_id)
    retained_headers.forget([service_id], session)


def owner_of(owner: str, service_id: str, session: Session) -> PublicIdentity:
    """The identity that has signed this owner's service. Raises ``NOT_FOUND``."""
    return peek_manifest(_owned(owner, service_id, session).manifest).owner_identity


def exists(service_id: str, session: Session) -> bool:
    return session.scalar(select(ServiceRow.number).filter_by(service_id=service_id)) is not None


def as_job(reference: str, worker: str, now: int, session: Session) -> StoredJob:
    """A service as a job that this worker holds. Raises ``NOT_FOUND``, ``REVOKED``, ``EXPIRED``, ``QUARANTINED``."""
    check_quarantine(session, worker)
    row = _best(reference, now, session)
    if row is None:
        raise _unknown(reference)
    _require_in_force(row, now)
    return StoredJob(
        job_id=row.service_id,
        owner=row.owner,
        key_id=row.key_id,
        epoch=row.epoch,
        state=JobState.RUNNING,
        manifest=row.manifest,
        opening=b"",
        statement=b"",
        error=None,
        worker=worker,
        attempts=1,
        created_at=now,
        updated_at=now,
    )


def run_by(service_id: str, worker: str, now: int, session: Session) -> StoredJob | None:
    """As :func:`as_job`, if an agent of this worker has a lease. None if the id is not that of a service."""
    if session.get(ServiceRow, service_id) is None:
        return None
    places = select(ReplicaRow.agent).filter_by(service_id=service_id, leased=True)
    if session.scalar(places.where(ReplicaRow.agent.startswith(f"{worker}/", autoescape=True)).limit(1)) is None:
        raise RefusedError(Reason.ROLE, f"no agent of {worker} has a lease for service {service_id}")
    return as_job(service_id, worker, now, session)


def with_port(reference: str, now: int, session: Session) -> str:
    """The id of a service that anyone may call. Raises ``NOT_FOUND``, ``REVOKED`` and ``EXPIRED``."""
    row = _best(reference, now, session)
    # Strangers must not learn which other services exist.
    if row is None or not peek_manifest(row.manifest).service.port:
        raise StateError(Reason.NOT_FOUND, f"there is no service {reference} with a port")
    _require_in_force(row, now)
    if reference == row.service_id or is_serving(row.service_id, now, session):
        return row.service_id
    # During an update, callers reach the earlier version until the new one has started.
    in_force = select(ServiceRow).filter_by(owner=row.owner, name=row.name, revoked=False)
    earlier = in_force.where(ServiceRow.number < row.number, ServiceRow.not_after > now)
    for version in session.scalars(earlier.order_by(ServiceRow.number.desc())).all():
        if is_serving(version.service_id, now, session) and peek_manifest(version.manifest).service.port:
            return version.service_id
    return row.service_id


def _best(reference: str, now: int, session: Session) -> ServiceRow | None:
    owner, named, name = reference.partition("/")
    for part in (owner, name) if named else (reference,):
        check(PRINCIPAL if named else JOB_ID, part, "service (OWNER/NAME or an id)")
    where = {"owner": owner, "name": name} if named else {"service_id": reference}
    best = ServiceRow.revoked, ServiceRow.not_after <= now, ServiceRow.number.desc()
    return session.scalar(select(ServiceRow).filter_by(**where).order_by(*best).limit(1))


def _require_in_force(row: ServiceRow, now: int) -> None:
    if row.revoked or row.not_after <= now:
        step = f"Ask {row.owner} to create it again."
        if row.revoked:
            raise RefusedError(Reason.REVOKED, f"service {row.name} was revoked or replaced", next_step=step)
        step = f"Ask {row.owner} to run `keyquorum service update DIR --expires DATE`."
        raise RefusedError(Reason.EXPIRED, f"service {row.name} expired on {moment(row.not_after)}", next_step=step)


def fetch(service_id: str, session: Session) -> bytes:
    """The encrypted bundle."""
    return session.get_one(ServiceRow, service_id).bundle


def _owned(owner: str, service_id: str, session: Session) -> ServiceRow:
    check(JOB_ID, service_id, "id of a service")
    row = session.get(ServiceRow, service_id)
    if row is None or row.owner != owner:
        raise _unknown(service_id)
    return row


def _unknown(reference: str) -> StateError:
    return StateError(Reason.NOT_FOUND, f"there is no service {reference}", next_step="See `keyquorum service list`.")


def _message(row: ServiceRow, now: int, session: Session) -> pb.StoredService:
    message = describe(row, now, session)
    message.manifest, message.revoked = row.manifest, row.revoked
    message.problem, message.number = row.problem, row.number
    if row.replicas is not None:
        message.replicas = row.replicas
    return message
