"""A command that finds nothing to change proves that too (G9), while the coordinator withholds changes."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.changes import Reading
from keyquorum.data.listing import Listing
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.changes.owners import DataSetValue, ListedGrant
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason
from tests.support.ceremonies import refused
from tests.support.scenes.changes import ask, enter, let_ledger_decide, owners_change, show
from tests.support.scenes.gate import START, gates

FIRST, SECOND = "a" * 64, "b" * 64
BOB = Delegation(name="bob", actions=("decrypt",), not_after=START + 3600, nonce="0" * 32, fingerprint="0" * 64)


class Coordinator:
    """Carries an owner's changes and questions to the custodians in ``names``, unless it ``withholds`` the changes."""

    def __init__(self, committee):
        self.committee, self.names = committee, list(committee.ids)
        self.withholds, self.kept = False, []
        self.who = {"owner": "alice", "identity": committee.owner.identity.public}

    def listing(self, owner=None):
        connection = SimpleNamespace(changing=asyncio.Lock())
        session = SimpleNamespace(connection=lambda _: connection, clock=self.committee.clock, profile=self.committee)
        made = Listing(session, self, owner or self.committee.owner)
        made._inherited = AsyncMock(return_value=[])
        return made

    def header(self, digest):
        about = SimpleNamespace(name="cohort", owner_identity=self.who["identity"])
        return SimpleNamespace(digest=digest, description=about)

    def name(self, digest, owner=None):
        asyncio.run(self.listing(owner).name(self.header(digest)))

    def means(self):
        topic = DataSetValue(**self.who, name="cohort", digest="").topic
        return {node.changes.newest(topic).means for node in self.committee.nodes.values()}

    async def ask(self, topics=(), changes=(), *, contents=False):
        known = {name_of(each).digest: each for each in self.committee.ledger.contents.values()}
        return Reading(ask(self.committee, topics, changes, self.names), known)

    read = ask

    async def enter(self, content, *, restricts=False):
        if self.withholds:
            self.kept.append(content)
        else:
            enter(self.committee, content, names=self.names, cosigners=self.names)
        digest = name_of(content).digest
        return ask(self.committee, (), [digest], self.names).confirmation(digest, restricts=restricts)

    def withhold(self, call, *arguments):
        self.withholds = True
        refused(Reason.NO_QUORUM, call, *arguments)
        self.withholds = False


@pytest.fixture
def coordinator(tmp_path):
    with gates(tmp_path) as (committee, _):
        let_ledger_decide(committee)
        yield Coordinator(committee)


def test_removing_a_delegate_voids_its_withheld_addition(coordinator):
    coordinator.withhold(lambda: asyncio.run(coordinator.listing().delegate(BOB)))
    assert asyncio.run(coordinator.listing().end_delegation("bob")) is False
    enter(coordinator.committee, *coordinator.kept)
    assert asyncio.run(coordinator.listing().delegations()) == (Delegations(**coordinator.who),) * 2


def test_a_stale_quorum_cannot_say_that_there_is_no_such_delegate(coordinator):
    committee, (ahead, *stale) = coordinator.committee, coordinator.names
    fork, value = committee.ledger.fork(committee.ledger.size), Delegations(**coordinator.who, delegations=(BOB,))
    fork.enter(owners_change(committee, committee.owner.identity, value))
    show(committee, [ahead], log=fork)
    assert committee.nodes[ahead].changes.decided(value.topic) is not None
    coordinator.names = stale
    refused(Reason.NO_QUORUM, lambda: asyncio.run(coordinator.listing().end_delegation("bob")))


@pytest.mark.parametrize("command", ["push the first again", "remove the second"])
def test_a_withheld_push_does_not_get_the_name_later(coordinator, command):
    coordinator.name(FIRST)
    coordinator.withhold(coordinator.name, SECOND)
    if command == "push the first again":
        coordinator.name(FIRST)
    else:
        asyncio.run(coordinator.listing().remove(coordinator.header(SECOND), by_name=False))
    enter(coordinator.committee, *coordinator.kept)
    assert coordinator.means() == {FIRST}


@pytest.mark.parametrize("by", ["owner", "member"])
def test_a_push_warns_if_only_a_stale_quorum_shows_its_name(coordinator, caplog, by):
    """A member cannot sign a list with grants, so it only asks."""
    committee, (ahead, *stale) = coordinator.committee, coordinator.names
    owner = committee.owner if by == "owner" else SimpleNamespace(name="alice", delegate=object())
    grant = ListedGrant("0" * 32, "bob", START, START + 3600, "", ())
    value = DataSetValue(**coordinator.who, name="cohort", digest=FIRST, grants=(grant,))
    enter(committee, owners_change(committee, committee.owner.identity, value))
    coordinator.name(FIRST, owner)
    assert "warning" not in caplog.text
    assert DataSetValue.of(committee.nodes[ahead].changes.newest(value.topic).content) == value
    fork, later = (
        committee.ledger.fork(committee.ledger.size),
        DataSetValue(**coordinator.who, name="cohort", digest=SECOND),
    )
    fork.enter(owners_change(committee, committee.owner.identity, later))
    show(committee, [ahead], log=fork)
    coordinator.names = stale
    coordinator.name(FIRST, owner)
    assert coordinator.means() == {FIRST, SECOND}
    assert "warning: the name cohort" in caplog.text
    assert ahead in caplog.text
