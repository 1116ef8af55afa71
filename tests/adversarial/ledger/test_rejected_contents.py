"""Promise: what a liar or an earlier, hostile coordinator has stored hides nothing that an honest one must serve."""

import hashlib
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.sharing import approval_requests as requests
from keyquorum_core.changes.approvals import ApprovalRequest
from keyquorum_core.changes.delegations import Delegations
from keyquorum_core.changes.rules import MAX_CONTENT
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_protos.v1.ledger_copies_pb2 import ReadResponse
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.keys.erasures import settled
from tests.support.logs.lying_offers import scene as lying
from tests.support.scenes.changes import owners_change

__all__ = ["lying", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


def document(roster, kind, body, *signers):
    return sign_bulletin(Bulletin("demo", kind, 1, 1, 2, body, cluster_id=roster.cluster_id), signers)


async def test_a_bulletin_of_the_kind_roster_hides_no_roster(lying):
    false = document(lying.roster, "roster", {})
    lying.Read = AsyncMock(return_value=ReadResponse(content=false))
    assert await lying.contents.find(hashlib.sha256(false).hexdigest(), of_leaf=True, named_by="liar")
    for each in (lying.first, lying.committee.roster_envelope):
        await lying.contents.keep(each)
    assert list(await lying.contents.rosters(lying.roster.version - 1)) == [lying.roster.digest]


async def test_false_lists_do_not_hide_that_of_a_team(scene):
    server, committee = scene.running.server, scene.committee
    value = Delegations(owner="alice", identity=committee.owner.identity.public)

    async def offer_false_lists():
        for _ in range(20):
            body = replace(value, identity=Identity.generate().public).body()
            await server.changes.contents.keep_offered(document(committee.roster, value.KIND, body), "ch-1")

    await offer_false_lists()
    true = owners_change(committee, committee.owner.identity, value)
    await server.changes.contents.keep(true, limited=False)  # as from a custodian, after the database was lost
    assert await settled(scene, true)
    await offer_false_lists()
    assert await server.revocations.teams.of("alice") == value


async def test_offered_requests_for_approvals_do_not_hide_a_true_one(lying, monkeypatch):
    asker = Identity.generate()
    value = ApprovalRequest(owner="bob", identity=asker.public, to=("alice",), reason="?", not_after=9, document=b"{}")
    true = document(lying.roster, value.KIND, value.body(), asker)
    monkeypatch.setattr(requests, "_MAX_BYTES", 2 * len(true))
    lying.offers = [document(lying.roster, value.KIND, replace(value, owner=f"x{n}").body()) for n in range(10)]
    await lying.changes.take_offers()
    await lying.changes.append(true)
    assert true in (await lying.database.read(partial(requests.approval_requests, "alice", "", 1, known={}))).values()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("recovered", [False, True])
@pytest.mark.parametrize("size", [0, 20_000])
async def test_a_copy_without_signatures_does_not_hide_a_request_for_approvals(lying, size, recovered):
    asker = Identity.generate()
    value = ApprovalRequest(owner="bob", identity=asker.public, to=("alice",), reason="?", not_after=9, document=b"{}")
    true = document(lying.roster, value.KIND, value.body(), asker)
    await lying.contents.keep(true, limited=not recovered)
    lying.offers = [document(lying.roster, value.KIND, value.body()).ljust(size)]
    await lying.changes.take_offers()
    found = await lying.database.read(partial(requests.approval_requests, "alice", "", 1, known={}))
    assert list(found.values()) == [true]


async def test_padded_documents_fit_into_one_answer(scene):
    """The operators read all their documents at once, before they can replace any."""
    committee, topics = scene.committee, [Topic(kind) for kind in ("first", "second", "third")]
    for topic in topics:
        signed = document(committee.roster, topic.kind, {}, committee.operator.identity)
        assert await settled(scene, signed.ljust(MAX_CONTENT))
    async with connect(scene) as client:
        reading = await client._session.changes("operator").read(topics, contents=True)
    assert all(reading.content(reading.statements.newest(topic)) for topic in topics)
