"""A coordinator without a server that enters revocations and lifts."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.changes import Reading
from keyquorum.data.ledger_changes import revocation_report
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.changes.owners import DataSetValue, ServiceValue
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import committee_with_key
from tests.support.bed.direct_client import DirectSession
from tests.support.ceremonies import refused
from tests.support.scenes.changes import ask, enter, owners_change

FIRST, SECOND = "a" * 64, "b" * 64
BOB = Delegation(name="bob", actions=("decrypt",), not_after=START + 3600, nonce="0" * 32, fingerprint="0" * 64)


class Coordinator:
    """Carries an owner's changes and questions to the custodians in ``names``, unless it ``withholds`` the changes."""

    def __init__(self, committee):
        self.committee, self.names = committee, list(committee.ids)
        self.withholds, self.kept = False, []
        self.who = {"owner": "alice", "identity": committee.owner.identity.public}

    def listing(self, owner=None):
        session = DirectSession(self.committee, owner, self.names)
        made = ServiceListing(session, self, session.keys)
        made._inherited = AsyncMock(return_value=[])
        return made

    def header(self, digest):
        about = SimpleNamespace(owner="alice", name="cohort", owner_identity=self.who["identity"])
        return SimpleNamespace(digest=digest, description=about, key_id="demo", signer=None)

    def name(self, digest, owner=None):
        asyncio.run(self.listing(owner).name(self.header(digest)))

    def means(self):
        topic = DataSetValue(**self.who, name="cohort", digest="").topic
        return {node.changes.newest(topic).value for node in self.committee.nodes.values()}

    async def ask(self, topics=(), changes=(), *, contents=False, warns=True):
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

    def list_services(self, *listed):
        value = ServiceValue(**self.who, name="model", services=listed)
        enter(self.committee, owners_change(self.committee, self.committee.owner.identity, value))

    def stated(self, topic):
        return ask(self.committee, [topic], names=self.names).newest(topic)

    def withhold(self, call, *arguments):
        self.withholds = True
        refused(Reason.NO_QUORUM, call, *arguments)
        self.withholds = False


def revoke(call, *arguments):
    with revocation_report() as report:
        asyncio.run(call(report, *arguments))


@pytest.fixture
def coordinator(tmp_path):
    committee = committee_with_key(tmp_path, clock=Clock())
    yield Coordinator(committee)
    committee.close()


def revoke_and_lift(coordinator):
    """Returns the list that revokes, once only a stale quorum answers."""
    committee, (ahead, *stale) = coordinator.committee, coordinator.names
    entries, now = [{"target": "owner", "subject": FIRST, "reason": "test", "at": 1}], int(committee.clock())

    def signed(version, replaces, **body):
        members = {"cluster_id": committee.roster.cluster_id, "replaces": replaces}
        made = Bulletin(committee.cluster, "revocations", version, now, now + 3600, body, **members)
        return sign_bulletin(made, [committee.operator.identity])

    enter(committee, first := signed(1, "", revoked=entries, lifted=[]))
    enter(committee, signed(2, name_of(first).digest, revoked=[], lifted=entries), names=[ahead])
    coordinator.names = stale
    return first
