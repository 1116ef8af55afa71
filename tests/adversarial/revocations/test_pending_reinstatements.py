"""No undecided change ends a restriction that was reported as in force (G9)."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.ceremonies.ledger_effects import LedgerEffects
from tests.support.logs.documents import cluster
from tests.support.logs.revocations import Coordinator
from tests.support.restores.revocations import answer, in_force, world
from tests.support.restores.skipped_documents import X, Y, revoke
from tests.support.rights.owners_changes import last
from tests.support.rights.teams import own
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import knowing_decided, withhold_decisions

__all__ = ["cluster", "own", "world"]
pytestmark = pytest.mark.slow

OLD = "a" * 64


def revoke_and_lift(world):
    world.miss_decisions()
    enter(world.committee, first := revoke(world, None, world.thief))
    assert in_force(world, first)
    enter(world.committee, lift := revoke(world, first, world.thief, lift=True))
    assert not knowing_decided(world.committee, first)
    return first, lift


@pytest.mark.sampled(1)
def test_a_revocation_outlasts_an_undecided_lift(world):
    revoke_and_lift(world)
    assert answer(world) is Reason.REVOKED


@pytest.mark.sampled(1)
def test_a_revocation_outlasts_a_lift_that_is_lost_with_it(world):
    before = list(world.committee.ledger.contents)
    revoke_and_lift(world)
    world.continues(*before)
    assert answer(world) is Reason.REVOKED
    world.passes(5)
    enter(world.committee, other := revoke(world, None, X))
    assert answer(world) is Reason.REVOKED
    enter(world.committee, again := revoke(world, other, world.thief), revoke(world, again, world.thief, lift=True))
    assert answer(world) == "ok"


@pytest.mark.sampled(1)
def test_a_lost_lift_applies_once_the_new_log_has_decided_it(world):
    before = list(world.committee.ledger.contents)
    both = revoke_and_lift(world)
    world.continues(*before)
    enter(world.committee, *both)
    assert answer(world) == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("then", ["lift", "dropped lift", "unreadable"])
def test_later_lists_free_no_one_before_their_decision(cluster, then, restart):
    owner = cluster.committee.owner.identity.public.fingerprint
    lift, change = cluster.body_revoking(OLD, lifted=[owner]), None
    later = {"lift": [lift], "dropped lift": [lift, cluster.body_revoking(OLD, Y)], "unreadable": [{}]}[then]
    for body in (cluster.body_revoking(OLD, owner), *later):
        cluster.enter(change := cluster.change("revocations", body, after=change), decided=False)
    if restart:
        cluster.restart()
    assert cluster.ask() is Reason.REVOKED
    cluster.decide()
    assert cluster.ask() is (Reason.REVOKED if then == "unreadable" else None)


def test_only_lists_that_revoke_more_stay_in_memory(cluster):
    change = None
    for body in [cluster.body_revoking(OLD, "1" * 64), cluster.body_revoking(OLD, lifted=["1" * 64])] * 10:
        cluster.enter(change := cluster.change("revocations", body, after=change), decided=False)
    upcoming = cluster.node.bulletins.known(REVOCATIONS).upcoming
    assert upcoming[0].digest == name_of(change).digest
    assert len(upcoming) <= 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("same", [True, False])
def test_a_removal_outlasts_an_undecided_delegation(own, same):
    own.delegate(first := own.person())
    withhold_decisions(own.committee)
    asyncio.run(Coordinator(own.committee).listing(own.hospital).end_delegation("alice"))
    own.delegate(first if same else replace(first, nonce="7" * 32))
    assert not knowing_decided(own.committee, last(own.committee))
    own.refuses(own.asks(own.alice), "DELEGATION" if same else "LEDGER_UNWITNESSED", "delegate")


def test_a_lift_counts_for_the_notices_that_are_decided_with_it(cluster):
    node, seen, owner = cluster.node, [], "1" * 64
    cluster.enter(first := cluster.change("revocations", cluster.body_revoking(OLD, owner)), decided=False)
    cluster.enter(cluster.change("revocations", cluster.body_revoking(OLD, lifted=[owner]), after=first), decided=False)
    place = [type(each) for each in node.changes.listeners].index(LedgerEffects)
    node.changes.listeners.insert(place, lambda: seen.append(node.revocations.current().find("owner", owner)))
    cluster.decide()
    assert seen[-1] is None
