"""The places of a service's agents. Each function is one transaction. An ``agent`` is ``WORKER/INSTANCE``.

A place gives no key and extends no lease: only custodians do that. It lasts as long as the agent's lease, but another
agent can take it when its holder has fallen silent. An agent that sends no reports never counts as silent.

An update reserves a place in the new version for each agent of the earlier ones. The first agent that can try the new
version keeps its place. The others go on with their version until the owner revokes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import ColumnElement, Select, delete, func, select, update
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
_FOR_TRIAL: Final = 0
"""The number of a place that an update has reserved, until its agent asks for a lease."""


def take_place(
    service_id: str, agent: str, now: int, session: Session, *, reports: bool = False, listening: bool = True
) -> None:
    """Raises :class:`RefusedError` (``STATE``) if agents that came earlier have all places.

    ``listening`` is false while this coordinator has not run long enough to know who is silent."""
    service = session.get_one(ServiceRow, service_id)
    _drop(ReplicaRow.until < now, session)
    own = ReplicaRow.service_id == service_id
    place = session.get(ReplicaRow, (service_id, agent))
    if place is None or place.number == _FOR_TRIAL:
        number = 1 + (session.scalar(select(func.max(ReplicaRow.number)).where(own)) or 0)
        until = now + _RESERVED_SECONDS
        place = session.merge(ReplicaRow(service_id=service_id, agent=agent, number=number, until=until, leased=False))
    if not place.leased:  # an update must not take a lease for a start
        place.starting = reports
    place.silent_at = now + _MISSED_REPORTS * _pause(session) if reports else 0
    if listening and _is_surplus(service, place, session):
        _drop(own & ReplicaRow.leased & ReplicaRow.silent_at.between(1, now - 1), session)
    if _is_surplus(service, place, session):
        ahead = select(ReplicaRow).where(own, ReplicaRow.number < place.number).order_by(ReplicaRow.number)
        raise _no_place(service, session.scalars(ahead.limit(_NAMED)).all(), now)


def reserve_for_trial(service: ServiceRow, now: int, session: Session) -> None:
    """Give each agent that runs an earlier version of this service a place in this one."""
    earlier = _places_of_name(service).where(ServiceRow.number < service.number, ReplicaRow.leased)
    running = sorted({place.agent for place in session.scalars(earlier) if _end_of(place)[0] >= now})
    until = now + max(_RESERVED_SECONDS, _MISSED_REPORTS * _pause(session))
    session.add_all(
        ReplicaRow(service_id=service.service_id, agent=agent, number=_FOR_TRIAL, until=until, leased=False)
        for agent in running
    )


def stay(
    service_id: str, agent: str, now: int, session: Session, *, starting: bool = False, tries_updates: bool = False
) -> pb.StayResponse:
    """Notes that an agent still runs. This never makes a place, or a worker could take all without any evidence."""
    place, pause = session.get(ReplicaRow, (service_id, agent)), _pause(session)
    if place is None or not place.leased:
        return pb.StayResponse(seconds=pause, ask_again=True)
    place.silent_at = now + _MISSED_REPORTS * pause
    place.starting = starting
    service = session.get_one(ServiceRow, service_id)
    if service.revoked:
        return pb.StayResponse(seconds=pause, ask_again=True)
    update_id = _update_to_try(service, agent, now, session, tries_updates=tries_updates)
    return pb.StayResponse(seconds=pause, ask_again=_is_surplus(service, place, session), update=update_id)


def _update_to_try(service: ServiceRow, agent: str, now: int, session: Session, *, tries_updates: bool) -> str:
    """The id of the newer version in which this agent has a reserved place. No other agent then gets to try it."""
    reserved = ReplicaRow.number == _FOR_TRIAL
    newer = _places_of_name(service).where(ServiceRow.number > service.number, reserved, ReplicaRow.until >= now)
    place = session.scalar(newer.where(ReplicaRow.agent == agent).order_by(ServiceRow.number.desc()).limit(1))
    if place is None:
        return ""
    if not tries_updates:
        session.delete(place)
        return ""
    session.execute(
        delete(ReplicaRow).where(ReplicaRow.service_id == place.service_id, reserved, ReplicaRow.agent != agent)
    )
    return place.service_id


def _places_of_name(service: ServiceRow) -> Select[ReplicaRow]:
    """The places in all versions of this service that are not revoked."""
    places = select(ReplicaRow).join(ServiceRow, ServiceRow.service_id == ReplicaRow.service_id)
    return places.where(ServiceRow.owner == service.owner, ServiceRow.name == service.name, ~ServiceRow.revoked)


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
    taken = session.scalars(
        select(ReplicaRow).filter_by(service_id=service.service_id).order_by(ReplicaRow.number)
    ).all()
    places = [(place, _end_of(place)) for place in taken if place.leased]
    at, why = max([(service.stopped_at, service.stopped), *(end for _, end in places if end[0] < now)])
    running = [place for place, end in places if end[0] >= now]
    return pb.StoredService(
        running=[place.agent for place in running],
        starting=[place.agent for place in running if place.starting],
        expected=[place.agent for place in taken if not place.leased and place.until >= now],
        stopped=why,
        stopped_at=at,
    )


def is_starting(service_id: str, now: int, session: Session) -> bool:
    """Whether an agent with a lease is preparing this service."""
    starting = select(ReplicaRow).filter_by(service_id=service_id, leased=True, starting=True)
    return any(_end_of(place)[0] >= now for place in session.scalars(starting))


def is_serving(service_id: str, now: int, session: Session) -> bool:
    """Whether an agent with a lease has started this service."""
    started = select(ReplicaRow).filter_by(service_id=service_id, leased=True, starting=False)
    return any(_end_of(place)[0] >= now for place in session.scalars(started))


def _pause(session: Session) -> int:
    agents = session.execute(select(func.count()).select_from(ReplicaRow)).scalar_one()
    return max(_REPORT_SECONDS, agents // _REPORTS_PER_SECOND)


def _is_surplus(service: ServiceRow, place: ReplicaRow, session: Session) -> bool:
    ahead = select(func.count()).where(ReplicaRow.service_id == service.service_id, ReplicaRow.number < place.number)
    ahead = ahead.where(ReplicaRow.number != _FOR_TRIAL)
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
