"""Who holds the places of a service, second by second."""

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from keyquorum_coordinator.services import agents
from keyquorum_coordinator.services.tables import ReplicaRow, ServiceRow
from keyquorum_coordinator.storage.database import Base
from keyquorum_core.errors import RefusedError

ID, LEASE = "0" * 26, 600


class Service:
    """A service with one place. Each call is a transaction, as in the coordinator."""

    def __init__(self, engine):
        self._engine = engine
        Base.metadata.create_all(engine, [ServiceRow.__table__, ReplicaRow.__table__])
        same = {"owner": "alice", "number": 1, "name": "web", "key_id": "demo", "epoch": 1, "not_after": 10**6}
        row = ServiceRow(service_id=ID, replicas=1, revoked=False, problem="", manifest=b"", bundle=b"", **same)
        self.write(lambda session: session.add(row))

    def write(self, work):
        with Session(self._engine) as session, session.begin():
            return work(session)

    def start(self, agent, now, *, reports=True, listening=True):
        self.write(lambda session: agents.take_place(ID, agent, now, session, reports=reports, listening=listening))
        self.write(lambda session: agents.leased(ID, agent, now + LEASE, session))

    def must_ask_again(self, agent, now):
        return self.write(lambda session: agents.stay(ID, agent, now, session)).ask_again

    def shown(self, now):
        return self.write(lambda session: agents.describe(session.get_one(ServiceRow, ID), now, session))

    def set(self, name, value):
        self.write(lambda session: setattr(session.get_one(ServiceRow, ID), name, value))


@pytest.fixture
def service():
    engine = create_engine("sqlite://")
    yield Service(engine)
    engine.dispose()


@pytest.mark.slow
def test_an_agent_that_reports_keeps_its_place_and_a_silent_one_loses_it(service):
    service.start("w/one", 100)
    for now in range(103, 200, 3):
        assert not service.must_ask_again("w/one", now)
    with pytest.raises(RefusedError) as refusal:
        service.start("w/two", 205)
    assert refusal.value.actual == "held by w/one, for 6 s more unless it is heard again"
    assert (service.shown(211).running, service.shown(211).stopped) == (["w/one"], "")
    assert not service.shown(212).running

    service.start("w/two", 212)
    shown = service.shown(213)
    assert (shown.running, shown.stopped_at) == (["w/two"], 211)
    assert shown.stopped.startswith("w/one: it fell silent")
    # It was only cut off. It is told to renew, and that is refused.
    assert service.must_ask_again("w/one", 214)
    with pytest.raises(RefusedError, match="scaled to 1"):
        service.start("w/one", 214)


def test_a_silent_agent_keeps_a_place_that_no_one_wants(service):
    service.set("replicas", 2)
    service.start("w/one", 100)
    service.start("w/two", 300)
    assert not service.must_ask_again("w/one", 301)
    assert service.shown(302).running == ["w/one", "w/two"]


@pytest.mark.parametrize(("reports", "listening"), [(False, True), (True, False)], ids=["0.2 agent", "just started"])
def test_silence_counts_only_if_a_report_could_have_been_heard(service, reports, listening):
    service.start("w/one", 100, reports=reports)
    with pytest.raises(RefusedError, match="no place"):
        service.start("w/two", 100 + LEASE, listening=listening)
    service.start("w/two", 101 + LEASE, listening=listening)


def test_reports_neither_make_a_place_nor_outlast_the_lease(service):
    assert service.must_ask_again("w/stranger", 100)
    service.write(lambda session: agents.take_place(ID, "w/stranger", 100, session, reports=True))
    assert service.must_ask_again("w/stranger", 129)  # no quorum has answered it
    service.start("w/one", 131)
    service.must_ask_again("w/one", 131 + LEASE)
    service.start("w/two", 132 + LEASE)
    assert service.shown(133 + LEASE).stopped == "w/one: its lease expired without a renewal"


@pytest.mark.parametrize(("name", "value"), [("replicas", 0), ("revoked", True)])
def test_an_agent_hears_at_once_that_it_should_not_run(service, name, value):
    service.start("w/one", 100)
    service.set(name, value)
    assert service.must_ask_again("w/one", 101)


def test_the_cause_of_a_stop_is_short_and_printable(service):
    service.write(lambda session: agents.leave(ID, "w/one", session, why="\x1b[2J" + "x" * 5000, now=100))
    assert service.shown(101).stopped == "w/one: [2J" + "x" * 989


def test_an_agent_counts_as_starting_until_it_has_started_or_falls_silent(service):
    def is_starting(now):
        return service.write(lambda session: agents.is_starting(ID, now, session))

    service.start("gpu-1/a", 100)
    service.write(lambda session: agents.stay(ID, "gpu-1/a", 101, session, starting=True))
    assert (service.shown(102).running, service.shown(102).starting) == (["gpu-1/a"], ["gpu-1/a"])
    assert (is_starting(102), is_starting(200)) == (True, False)
    service.must_ask_again("gpu-1/a", 103)
    assert (service.shown(104).running, service.shown(104).starting, is_starting(104)) == (["gpu-1/a"], [], False)


@pytest.mark.slow
def test_only_the_first_agent_that_can_try_an_update_is_asked_to(service):
    newer = "1" * 26
    service.set("replicas", 3)
    for agent in ("w/old", "w/one", "w/two"):
        service.start(agent, 100)

    def add_update(session):
        same = {"owner": "alice", "name": "web", "key_id": "demo", "epoch": 1, "not_after": 10**6, "problem": ""}
        session.add(row := ServiceRow(service_id=newer, number=2, revoked=False, manifest=b"", bundle=b"", **same))
        agents.reserve_for_trial(row, 101, session)

    def offered(agent, *, tries=True):
        return service.write(lambda session: agents.stay(ID, agent, 102, session, tries_updates=tries)).update

    def update(now):
        return service.write(lambda session: agents.describe(session.get_one(ServiceRow, newer), now, session))

    service.write(add_update)
    assert offered("w/old", tries=False) == ""
    assert sorted(update(102).expected) == ["w/one", "w/two"]
    assert [offered(agent) for agent in ("w/two", "w/one", "w/two")] == [newer, "", newer]
    assert (update(102).expected, update(200).expected) == (["w/two"], [])
    service.write(lambda session: agents.take_place(newer, "w/two", 103, session, reports=True))
    service.write(lambda session: agents.leased(newer, "w/two", 103 + LEASE, session))
    assert (update(104).running, update(104).starting, offered("w/two")) == (["w/two"], ["w/two"], "")
