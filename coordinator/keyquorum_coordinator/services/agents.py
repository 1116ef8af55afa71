"""The places of a service's agents. Each function is one transaction. An ``agent`` is ``WORKER/INSTANCE``.

A place gives no key and extends no lease: only custodians do that. It lasts as long as the agent's lease, but another
agent can take it when its holder has fallen silent. Agents of release 0.2 do not report, and never count as silent.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import ColumnElement, delete, func, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.services.tables import ReplicaRow, ServiceRow
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import span
from keyquorum_protos.v1 import services_pb2 as pb

_MAX_REPLICAS: Final = 10_000
_RESERVED_SECONDS: Final = 30
_REPORT_SECONDS: Final = 3
_REPORTS_PER_SECOND: Final = 100  # of all agents together; each is a write
_MISSED_REPORTS: Final = 4
_NAMED: Final = 3


def take_place(
    service_id: str, agent: str, now: int, session: Session, *, reports: bool = False, listening: bool = True
) -> None:
    """Raises :class:`RefusedError` (``STATE``) if agents that came earlier have all places.

    ``listening`` is false while this coordinator has not run long enough to know who is silent."""
    service = session.get_one(ServiceRow, service_id)
    _drop(ReplicaRow.until < now, session)
    own = ReplicaRow.service_id == service_id
    place = session.get(ReplicaRow, (service_id, agent))
    if place is None:
        number = 1 + (session.scalar(select(func.max(ReplicaRow.number)).where(own)) or 0)
        until = now + _RESERVED_SECONDS
        session.add(place := ReplicaRow(service_id=service_id, agent=agent, number=number, until=until, leased=False))
    place.silent_at = now + _MISSED_REPORTS * _pause(session) if reports else 0
    if listening and _is_surplus(service, place, session):
        _drop(own & ReplicaRow.leased & ReplicaRow.silent_at.between(1, now - 1), session)
    if _is_surplus(service, place, session):
        ahead = select(ReplicaRow).where(own, ReplicaRow.number < place.number).order_by(ReplicaRow.number)
        raise _no_place(service, session.scalars(ahead.limit(_NAMED)).all(), now)


def stay(service_id: str, agent: str, now: int, session: Session, *, starting: bool = False) -> pb.StayResponse:
    """Notes that an agent still runs. This never makes a place, or a worker could take all without any evidence."""
    place, pause = session.get(ReplicaRow, (service_id, agent)), _pause(session)
    if place is None or not place.leased:
        return pb.StayResponse(seconds=pause, ask_again=True)
    place.silent_at = now + _MISSED_REPORTS * pause
    place.starting = starting
    service = session.get_one(ServiceRow, service_id)
    return pb.StayResponse(seconds=pause, ask_again=service.revoked or _is_surplus(service, place, session))


def leased(service_id: str, agent: str, until: int, session: Session) -> None:
    session.execute(update(ReplicaRow).filter_by(service_id=service_id, agent=agent).values(until=until, leased=True))
    session.execute(
        update(ServiceRow).filter_by(service_id=service_id).where(ServiceRow.problem != "").values(problem="")
    )


def refused(service_id: str, agent: str, why: str, session: Session) -> None:
    """An agent that has never had a lease loses its place."""
    session.execute(delete(ReplicaRow).filter_by(service_id=service_id, agent=agent, leased=False))
    session.execute(update(ServiceRow).filter_by(service_id=service_id).values(problem=_shown(agent, why)))


def leave(service_id: str, agent: str, session: Session, *, why: str = "", now: int = 0) -> None:
    session.execute(delete(ReplicaRow).filter_by(service_id=service_id, agent=agent))
    if why:
        _note_stop(service_id, now, _shown(agent, why), session)


def describe(service: ServiceRow, now: int, session: Session) -> pb.StoredService:
    """Who runs the service, and the latest stop."""
    held = select(ReplicaRow).filter_by(service_id=service.service_id, leased=True).order_by(ReplicaRow.number)
    places = [(place, _end_of(place)) for place in session.scalars(held)]
    at, why = max([(service.stopped_at, service.stopped), *(end for _, end in places if end[0] < now)])
    running = [place for place, end in places if end[0] >= now]
    return pb.StoredService(
        running=[place.agent for place in running],
        starting=[place.agent for place in running if place.starting],
        stopped=why,
        stopped_at=at,
    )


def is_starting(service_id: str, now: int, session: Session) -> bool:
    """Whether an agent with a lease is preparing this service."""
    starting = select(ReplicaRow).filter_by(service_id=service_id, leased=True, starting=True)
    return any(_end_of(place)[0] >= now for place in session.scalars(starting))


def _pause(session: Session) -> int:
    agents = session.execute(select(func.count()).select_from(ReplicaRow)).scalar_one()
    return max(_REPORT_SECONDS, agents // _REPORTS_PER_SECOND)


def _is_surplus(service: ServiceRow, place: ReplicaRow, session: Session) -> bool:
    ahead = select(func.count()).where(ReplicaRow.service_id == service.service_id, ReplicaRow.number < place.number)
    return session.execute(ahead).scalar_one() >= _most(service)


def _most(service: ServiceRow) -> int:
    return _MAX_REPLICAS if service.replicas is None else min(service.replicas, _MAX_REPLICAS)


def _end_of(place: ReplicaRow) -> tuple[int, str]:
    """When and why the agent counts as stopped, unless it is heard again."""
    if 0 < place.silent_at < place.until:
        return place.silent_at, _shown(place.agent, "it fell silent: it crashed, or cannot reach the coordinator")
    return place.until, _shown(place.agent, "its lease expired without a renewal")


def _drop(which: ColumnElement[bool], session: Session) -> None:
    for place in session.scalars(select(ReplicaRow).where(which)).all():
        if place.leased:
            _note_stop(place.service_id, *_end_of(place), session)
        session.delete(place)
    session.flush()


def _note_stop(service_id: str, at: int, text: str, session: Session) -> None:
    later = update(ServiceRow).filter_by(service_id=service_id).where(ServiceRow.stopped_at <= at)
    session.execute(later.values(stopped=text, stopped_at=at))


def _shown(agent: str, why: str) -> str:
    return "".join(filter(str.isprintable, f"{agent}: {why}"[:1000]))


def _no_place(service: ServiceRow, holders: Sequence[ReplicaRow], now: int) -> RefusedError:
    scale = f"{service.owner} can allow more agents with `keyquorum service scale`."
    waits = [f"{each.agent}, for {span(_end_of(each)[0] - now)} more unless it is heard again" for each in holders]
    return RefusedError(
        Reason.STATE,
        f"service {service.name} is scaled to {_most(service)}, and has no place for this agent",
        actual=f"held by {'; '.join(waits)}" if holders else None,
        next_step=f"If that agent has crashed, start this one again in a moment. {scale}" if holders else scale,
    )
