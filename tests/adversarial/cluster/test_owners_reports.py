"""What owners' commands report holds: after several continuations, in forks, and beside others' changes (G9)."""

import asyncio
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.name_resolution import require_meant
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.data_notice import DEREGISTER, DataNotice, slots_file
from tests.support.bed.cluster import ABOUT, connect, running_cluster
from tests.support.ceremonies import refused
from tests.support.logs.continuations import continue_with
from tests.support.logs.revocations import Coordinator
from tests.support.rights.owners_changes import last
from tests.support.rights.owners_changes import scene as grants
from tests.support.rights.services import owners
from tests.support.rights.teams import own
from tests.support.scenes.changes import ask, enter, owners_change
from tests.support.scenes.transitions import knowing_decided, withhold_decisions

__all__ = ["grants", "own", "owners", "running_cluster"]
pytestmark = pytest.mark.slow


def continued(team, changes):
    continue_with(team.committee, changes)
    team.node = team.committee.nodes["ch-1"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("other_kept_list", [True, False])
def test_each_kept_list_must_have_a_member(own, other_kept_list):
    c = own.committee
    client = Coordinator(c).listing(own.hospital)
    before = dict(c.ledger.contents)
    withhold_decisions(c)
    asyncio.run(client.delegate(own.person()))
    added = last(c)
    if other_kept_list:
        asyncio.run(client.delegate(own.ci("submit")))
    continued(own, before)
    before = dict(c.ledger.contents)
    withhold_decisions(c)
    c.clock.now += 5
    asyncio.run(client.end_delegation("alice"))
    removal = name_of(last(c))
    assert ask(c, (), [removal.digest]).confirmation(removal.digest, restricts=True).outcome == "in force"
    continued(own, before)
    enter(c, added)
    assert removal.digest in [each.digest for each in own.node.changes.restricting(removal.topic)]
    own.refuses(own.asks(own.alice), "DELEGATION", "delegate")


@pytest.mark.quick
def test_no_undecided_list_ends_a_kept_removal(own):
    c = own.committee
    k = Coordinator(c)
    k.withhold(lambda: asyncio.run(k.listing(own.hospital).delegate(own.person())))
    before = dict(c.ledger.contents)
    withhold_decisions(c)
    assert asyncio.run(k.listing(own.hospital).end_delegation("alice")) is False
    continued(own, before)
    enter(c, *k.kept)
    own.refuses(own.asks(own.alice), "DELEGATION", "delegate")
    withhold_decisions(c)
    c.clock.now += 5
    assert not asyncio.run(k.listing(own.hospital).delegate(own.ci("submit")))
    assert not knowing_decided(c, last(c))
    own.refuses(own.asks(own.alice), "DELEGATION", "delegate")


def test_a_grant_in_the_old_format_needs_a_decision(grants):
    coordinator = Coordinator(grants.committee)
    coordinator.names = [grants.second, grants.third]
    listing = coordinator.listing(grants.hospital)
    refused(Reason.NO_QUORUM, asyncio.run, listing.grant(grants.header, Grant.peek(grants.grant())))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["push", "remove"])
def test_a_name_means_nothing_while_its_kept_changes_differ(own, command):
    c, k = own.committee, Coordinator(own.committee)
    before = dict(c.ledger.contents)
    withhold_decisions(c)
    asyncio.run(k.listing(own.hospital).name(own.header))
    continued(own, before)
    before, newer, listing = dict(c.ledger.contents), own.sealed(body_size=12345), k.listing(own.hospital)
    withhold_decisions(c)
    c.clock.now += 5
    asyncio.run(listing.name(newer) if command == "push" else listing.remove(own.header, by_name=True))
    change = name_of(last(c))
    assert ask(c, (), [change.digest]).confirmation(change.digest, restricts=True).outcome == "in force"
    session = SimpleNamespace(changes=lambda _: k, unlocked=AsyncMock(return_value=own.hospital))
    session.profile = SimpleNamespace(roster=own.committee.roster)
    with pytest.raises(KeyquorumError):
        asyncio.run(require_meant(session, own.header))
    continued(own, before)
    assert change.digest in [each.digest for each in own.node.changes.restricting(change.topic)]
    refused(Reason.NOT_FOUND, asyncio.run, require_meant(session, own.header))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("refuse", ["stop", None])
async def test_no_one_decides_a_request_for_another_owner(owners, monkeypatch, refuse):
    monkeypatch.setenv("KEYQUORUM_FOR", "security")
    async with connect(owners.scene) as client:
        with pytest.raises(KeyquorumError, match="cannot approve or refuse for another owner"):
            await client.approve("ab" * 32, refuse=refuse)


async def test_no_strangers_notice_passes_for_the_owners_release(owners):

    c, stranger, now = owners.committee, owners.new("mallory").identity, int(time.time())
    async with connect(owners.scene) as client:
        cipher = client.cipher("key-1", name="secrets", **ABOUT)
        await cipher.encrypt(b"secret")
        await client.key_rotate("key-1")
        await cipher.set_oldest(2)
        notice = DataNotice("demo", "key-1", 1, "mallory", now * 1000, DEREGISTER, (slots_file("alice", "secrets"),), 0)
        await owners.enter(owners_change(c, stranger, Notice(owner="mallory", identity=stranger.public, notice=notice)))
        assert (await cipher.state()).epochs[-1].release_at is None
        history = c.nodes["ch-1"].changes.history
        assert await cipher.release_epochs() == (1,)
        assert c.nodes["ch-1"].changes.history != history
        assert (await cipher.state()).epochs[-1].release_at
