"""A clock that is ahead, an earlier key file or a repeated request causes no false report (G9)."""

import asyncio
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum_core.changes.approvals import ApprovalRequest
from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.bed.cluster import connect, running_cluster
from tests.support.keys.epochs import committee
from tests.support.logs.continuations import continue_with
from tests.support.logs.revocations import Coordinator, revoke
from tests.support.rights.services import TERMS, folder, owners
from tests.support.rights.transfers import alices_service, scene, template
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.transitions import withhold_decisions

__all__ = ["committee", "folder", "owners", "running_cluster", "scene", "template"]
pytestmark = pytest.mark.slow


def last(c):
    return c.ledger.contents[max(c.ledger.contents)]


def ahead_by(k, seconds):
    listing = k.listing()
    listing._session.clock = lambda: k.committee.clock() + seconds
    return listing


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("ahead", [0, 3600])
def test_no_earlier_revocation_with_a_later_date_ends_the_kept_one(scene, ahead):
    c, (value, runs) = scene.committee, alices_service(scene)
    c.open_all()
    show(c)
    k = Coordinator(c)
    revoke(ahead_by(k, ahead).end_services, "model")
    before = dict(c.ledger.contents)
    withhold_decisions(c)
    new = SimpleNamespace(service=SimpleNamespace(name="model"), not_after=value.services[0].not_after)
    assert not asyncio.run(k.listing().service(new, value.services[0].id))  # pending: the manifest is sent
    listed = last(c)
    continue_with(c, before)
    before = dict(c.ledger.contents)
    withhold_decisions(c)
    c.clock.now += 5
    revoke(k.listing().end_services, "model")  # raises unless it is in force
    continue_with(c, before)
    enter(c, listed)
    scene.node = c.nodes["ch-1"]
    scene.passes(0)
    assert runs() == Reason.REVOKED


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ahead", [0, 3600])
def test_no_predecessor_with_a_later_date_ends_a_kept_oldest_epoch(committee, ahead):
    c, k = committee, Coordinator(committee)
    revoke(ahead_by(k, ahead).oldest, "key-1", "secrets", 2)
    before = dict(c.ledger.contents)
    withhold_decisions(c)
    c.clock.now += 5
    value = CipherValue(**k.who, key_id="key-1", name="secrets", oldest=3)
    enter(c, owners_change(c, c.owner.identity, value))
    continue_with(c, before)
    found = {max(e.value for e in n.changes.restricting(value.topic)) for n in c.nodes.values()}
    assert found == {"3"}


def use_key(monkeypatch, client, keys):
    monkeypatch.setattr(client._session, "unlocked", AsyncMock(return_value=keys))


async def test_no_earlier_key_refuses_a_hidden_request(owners, monkeypatch):

    c, bob = owners.committee, owners.new("bob")
    request = ApprovalRequest(
        owner="bob",
        identity=bob.identity.public,
        delegate="",
        to=("alice",),
        reason="why",
        document=b"",
        not_after=int(time.time()) + 3000,
        key_id="key-1",
        classification="internal",
    ).signed(bob.identity, c.roster, int(time.time()))
    await owners.enter(request)
    digest = name_of(request).digest
    monkeypatch.setattr(ClusterChanges, "approval_requests", AsyncMock(return_value=[request]))
    async with connect(owners.scene) as client:
        await client.approve(digest)
        use_key(monkeypatch, client, owners.new("alice"))
        with pytest.raises(KeyquorumError, match="does not count"):
            await client.approve(digest, refuse="stop")
        monkeypatch.setattr(ClusterChanges, "approval_requests", AsyncMock(return_value=[]))
        with pytest.raises(KeyquorumError, match="does not count"):
            await client.approve(digest, refuse="stop now")


async def test_no_earlier_key_revokes_a_name(owners, folder, monkeypatch):
    await owners.service(earlier := owners.new("alice"))
    async with connect(owners.scene) as client:
        await client.service_create(folder, **TERMS)
        use_key(monkeypatch, client, earlier)
        with pytest.raises(KeyquorumError, match="does not count"):
            await client.service_revoke("model")


async def test_no_repeated_revocation_stops_a_later_service(owners, folder):
    scene = owners.scene
    async with connect(owners.scene) as client:
        await client.service_create(folder, **TERMS)
        with scene.wire.record("Changes/Enter") as revocation:
            await client.service_revoke("model")
        await client.service_create(folder, **TERMS)
        await scene.wire.replay(revocation, scene.running.caller("owner", "alice").channel)
        assert [each.state for each in await client.services()] == ["active", "revoked"]

        assert await (await ServiceListing.of(client._session)).services("model")
