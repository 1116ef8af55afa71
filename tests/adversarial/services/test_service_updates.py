"""No update brings back a revoked service, under any identity (G9). The client, ledger and custodians are real."""

import time
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum.services.methods import ServiceMethods
from keyquorum.services.record import ServiceRecord
from keyquorum_core.changes.owners import ListedService, ServiceValue, Withdrawal, ended
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import TopicState
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.job.service import revocation_id
from tests.support.bed.cluster import connect, fails, running_cluster
from tests.support.keys.epochs import committee, five
from tests.support.keys.held_requests import delay
from tests.support.logs.revocations import Coordinator, revoke
from tests.support.rights.owners_changes import lying_list
from tests.support.rights.services import TERMS, folder, owners
from tests.support.scenes.changes import ask, enter, owners_change
from tests.support.scenes.transitions import approve, continue_log, knowing_decided, vouch, withhold_decisions

__all__ = ["committee", "five", "folder", "owners", "running_cluster"]
pytestmark = pytest.mark.slow


def show_only(monkeypatch, subject):
    """The coordinator lists this version as active, and no other."""
    about = {"name": "model", "key_id": "key-1", "epoch": 1, "not_after": int(time.time()) + 9999, "state": "active"}
    record = ServiceRecord(id="a" * 26, manifest_sha256=subject.hex(), replicas=None, running=(), problem="", **about)
    monkeypatch.setattr(ServiceMethods, "_stored", AsyncMock(return_value=[record]))


async def import_revocation(owners, right_id):
    """Each custodian enters a list with a revocation that it has stored before the migration."""
    for name in owners.committee.ids:
        await owners.enter(lying_list(owners.committee, name, f"alice/{right_id}"))


async def withdraw(owners, keys, **ending):
    value = Withdrawal(owner="alice", identity=keys.identity.public, **ending)
    await owners.enter(owners_change(owners.committee, keys.identity, value))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("by", ["name", "id"])
@pytest.mark.parametrize("revoker", ["the caller", "a giver"])
async def test_a_recovery_lets_no_update_follow_what_another_identity_has_revoked(
    owners, folder, monkeypatch, by, revoker
):
    lost, second = owners.new("alice"), owners.alice if revoker == "the caller" else owners.new("alice")
    service = await owners.service(lost)
    await withdraw(owners, second, **({"service": "model"} if by == "name" else {"ends": (revocation_id(service[1]),)}))
    if second is not owners.alice:
        await owners.transfer(second, owners.alice)
    await owners.transfer(lost, owners.alice, by_operators=True)
    assert not owners.gate_serves(service)
    show_only(monkeypatch, service[1])
    async with connect(owners.scene) as client:
        await fails(Reason.NOT_FOUND, client.service_update(folder))


async def test_no_update_follows_what_was_revoked_as_in_release_2(owners, folder, monkeypatch):
    service = await owners.service(owners.alice)
    await import_revocation(owners, revocation_id(service[1]))
    assert not owners.gate_serves(service)
    show_only(monkeypatch, service[1])
    async with connect(owners.scene) as client:
        await fails(Reason.NOT_FOUND, client.service_update(folder))


async def test_a_revocation_of_the_newest_version_as_in_release_2_brings_back_no_earlier_end_date(owners, folder):
    async with connect(owners.scene) as client:
        await client.service_create(folder, key="key-1", until="9h")
        newest = revocation_id(bytes.fromhex((await client.service_create(folder, **TERMS)).manifest_sha256))
        await import_revocation(owners, newest)
        await fails(Reason.MALFORMED, client.service_update(folder))


async def test_no_update_follows_a_version_that_is_in_no_list(owners, folder, monkeypatch):
    """It could be from a pilot cluster or a retired key. Or restored custodians have forgotten its revocation."""
    async with connect(owners.scene) as client:
        await client.service_revoke((await client.service_create(folder, **TERMS)).id)
        show_only(monkeypatch, bytes(32))
        await fails(Reason.NOT_FOUND, client.service_update(folder, **TERMS))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("part", [1, 2])
async def test_no_update_slips_between_the_parts_of_a_revocation(owners, folder, monkeypatch, part):
    honest, parts, made = ServiceListing._withdraw, [], []
    _, subject = await owners.service(giver := owners.new("bob"), "bob")
    await owners.transfer(giver, owners.alice)
    monkeypatch.setenv("KEYQUORUM_FOR", "bob")
    show_only(monkeypatch, subject)

    async def delayed(*given):
        parts.append(given)
        if len(parts) == part:
            monkeypatch.setattr(client._session, "clock", lambda: time.time() + 62)
            made.append(await client.service_update(folder, **TERMS))
        await honest(*given)

    monkeypatch.setattr(ServiceListing, "_withdraw", delayed)
    async with connect(owners.scene) as client:
        await client.service_revoke("model")
        assert made
        assert await (await ServiceListing.of(client._session)).services("model") == ()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("behind", ["for the marks", "in a fork"])
async def test_a_stale_quorum_hides_no_revocation_from_a_delayed_update(owners, folder, monkeypatch, behind):
    """The statements are those of custodians that lack the revocation, and so every decision after it."""
    honest = ClusterChanges._reading

    async def stale(own, question, answer):
        reading = await honest(own, question, answer)
        if behind == "in a fork" or mark in question.topics:
            for found in (reading.statements.valid, reading.statements.current):
                for name, each in found.items():
                    topics = tuple(TopicState(mark) if state.tag == mark else state for state in each.topics)
                    found[name] = replace(each, topics=topics, decided=())
        return reading

    async def revoke():
        await client.service_revoke(first.id)
        monkeypatch.setattr(ClusterChanges, "_reading", stale)

    async with connect(owners.scene) as client:
        first = await client.service_create(folder, **TERMS)
        mark = ended(owners.alice.identity.public, revocation_id(bytes.fromhex(first.manifest_sha256))).tag
        delay(monkeypatch, ServiceListing, "service", revoke)
        await fails(Reason.NO_QUORUM, client.service_update(folder))
        assert [each.id for each in await client.services()] == [first.id]


async def test_a_list_that_is_held_back_over_a_revocation_is_void(owners, folder, monkeypatch):
    async with connect(owners.scene) as client, connect(owners.scene) as other:
        await client.service_create(folder, **TERMS)
        delay(monkeypatch, ClusterChanges, "enter", lambda: other.service_revoke("model"))
        await fails(Reason.REVOKED, client.service_create(folder, **TERMS))
        assert await (await ServiceListing.of(client._session)).services("model") == ()
        await client.service_create(folder, **TERMS)
        assert [each.state for each in await client.services()] == ["active", "revoked"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shown", ["no list", "an earlier list"])
def test_a_fork_hides_no_version_from_a_revocation_that_is_in_force(five, shown):
    """Two custodians are corrupt, and a third is in their fork."""
    coordinator, now, honest = Coordinator(five), int(five.clock()), five.ids[3:]
    corrupt, coordinator.names = five.ids[:2], five.ids[:3]
    if shown == "an earlier list":
        coordinator.list_services(ListedService("1" * 32, now + 3600))
    hidden, fork = ListedService("2" * 32, now + 3600), five.ledger.fork(five.ledger.size)
    value = ServiceValue(**coordinator.who, name="model", services=(hidden,))
    five.ledger.enter(listed := owners_change(five, five.owner.identity, value))
    vouch(five, honest, corrupt)
    assert knowing_decided(five, listed) == set(honest)

    async def enter_in_both(content, *, restricts):
        for log, names, keys in ((five.ledger, honest, corrupt), (fork, coordinator.names, ())):
            log.enter(content)
            assert not vouch(five, names, keys, log)
        digest = name_of(content).digest
        return ask(five, (), [digest]).confirmation(digest, restricts=restricts)

    coordinator.enter = enter_in_both
    revoke(coordinator.listing().end_services, "model")
    assert all(five.nodes[name].changes.newest(ended(value.identity, hidden.id)) for name in honest)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_first", [True, False])
def test_a_revocation_voids_a_list_that_a_continuation_has_left_out(committee, is_first):
    coordinator, now, old = Coordinator(committee), int(committee.clock()), committee.ledger
    if not is_first:
        coordinator.list_services(ListedService("1" * 32, now + 3600))
    withhold_decisions(committee)
    coordinator.list_services(ListedService("2" * 32, now + 3600))
    *before, lost = sorted(old.contents)
    continue_log(committee, old.checkpoint().checkpoint, before)
    vouch(committee)
    for node in committee.nodes.values():
        approve(node, "continuation")
    vouch(committee)
    committee.clock.now += 1
    revoke(coordinator.listing().end_services, "model")
    enter(committee, old.contents[lost])
    assert committee.nodes["ch-1"].changes.index_of(name_of(old.contents[lost]).digest) is None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["revoke", "update"])
async def test_a_command_ends_no_service_of_another_owner_name(owners, folder, monkeypatch, command):
    await owners.transfer(owners.new("dora"), owners.alice)
    async with connect(owners.scene) as alice:
        await alice.service_create(folder, **TERMS)
        with owners.scene.wire.record("Services/List") as calls:
            (own,) = await alice.services()
    (stored,) = calls[0].answers[0].services
    service = peek_manifest(stored.manifest), bytes.fromhex(own.manifest_sha256)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with connect(owners.scene) as dora:
        await dora.service_create(folder, **TERMS)
        assert owners.gate_serves(service)

        def add_to_first_page(answer):
            if not listings[-1].requests[0].after:
                answer.services.insert(0, stored)

        listings = owners.scene.wire.rewrite("Services/List", add_to_first_page).calls
        with pytest.raises(KeyquorumError, match="another owner"):
            await (dora.service_update(folder) if command == "update" else dora.service_revoke("dora/model"))
    assert owners.gate_serves(service)
