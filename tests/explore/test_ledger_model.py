"""Tests that a search over forks, rosters, continuations and lost disks finds no attack on the rules for changes.

This is promise G9. When a defence is removed, the search must find an attack. ``make explore`` searches longer stories.
"""

from __future__ import annotations

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from tests.explore.ledger.moves import Story
from tests.explore.ledger.scene import Cluster, Defence, Leaf, Successor
from tests.explore.ledger.search import LedgerSearch, Promise
from tests.explore.search import Violation

THREE = Cluster(("a", "b"), ("x",))
WITNESSED = Cluster(("a", "b"), ("x",), ("w1",))
FIVE = Cluster(("a", "b", "c"), ("x", "y"))
CLUSTERS = {"2 of 3": THREE, "2 of 3 with a witness": WITNESSED, "3 of 5": FIVE}

KEY, GRANTED = (Leaf.EPOCH_1,), (Leaf.EPOCH_1, Leaf.GRANT)
STORIES = {
    "rotations": Story(KEY, (Leaf.EPOCH_2, Leaf.EPOCH_3)),
    "grant": Story(KEY, (Leaf.GRANT, Leaf.WITHDRAWAL)),
    "narrowing": Story(GRANTED, (Leaf.NARROWING, Leaf.FOREIGN)),
    "late change": Story(KEY, (Leaf.GRANT, Leaf.LATE_CHANGE)),
    "late release": Story(KEY, (Leaf.GRANT, Leaf.LATE_RELEASE), continuation=True),
    "no content": Story(GRANTED, (Leaf.WITHDRAWAL, Leaf.NO_CONTENT)),
    "stolen keys": Story(KEY, (Leaf.ROSTER, Leaf.STOLEN)),
    "new witness": Story(GRANTED, (Leaf.ROSTER, Leaf.WITHDRAWAL), Successor.WITNESS),
    "new custodian": Story(GRANTED, (Leaf.ROSTER, Leaf.WITHDRAWAL), Successor.CUSTODIAN),
    "another rule": Story(GRANTED, (Leaf.ROSTER, Leaf.WITHDRAWAL), Successor.GROWTH),
    "restore": Story(GRANTED, (Leaf.ROSTER, Leaf.WITHDRAWAL), Successor.RESTORED),
    "reset": Story(GRANTED, (Leaf.EPOCH_2, Leaf.WITHDRAWAL), reset=True),
    "continuation": Story(GRANTED, (Leaf.EPOCH_2, Leaf.WITHDRAWAL), continuation=True),
}
LONGER = {
    "rotations and a withdrawal": Story(GRANTED, (Leaf.EPOCH_2, Leaf.EPOCH_3, Leaf.WITHDRAWAL)),
    "a late grant": Story(KEY, (Leaf.GRANT, Leaf.NARROWING, Leaf.LATE_CHANGE)),
    "a new custodian and a continuation": Story(GRANTED, (Leaf.ROSTER,), Successor.CUSTODIAN, continuation=True),
    "a new witness and a continuation": Story(GRANTED, (Leaf.ROSTER,), Successor.WITNESS, continuation=True),
    "another rule and stolen keys": Story(KEY, (Leaf.ROSTER, Leaf.STOLEN), Successor.GROWTH),
    "no content and a continuation": Story(GRANTED, (Leaf.WITHDRAWAL, Leaf.NO_CONTENT), continuation=True),
    "a restore during a rotation": Story(GRANTED, (Leaf.ROSTER, Leaf.EPOCH_2, Leaf.WITHDRAWAL), Successor.RESTORED),
}
ONE_LEAF = Story(GRANTED, (Leaf.WITHDRAWAL,), continuation=True)


def _cases():
    for rule, cluster in CLUSTERS.items():
        yield pytest.param(cluster, ONE_LEAF, id=f"short continuation, {rule}")
        for name, story in (STORIES | LONGER).items():
            slow = name in LONGER or (story.continuation and cluster is not THREE)
            yield pytest.param(cluster, story, id=f"{name}, {rule}", marks=[pytest.mark.release_check] if slow else [])


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("cluster", "story"), list(_cases()))
def test_no_order_of_events_breaks_a_promise(cluster, story):
    search = LedgerSearch(cluster, story)
    print(search.run(), "states")
    void = {Leaf.FOREIGN, Leaf.STOLEN, Leaf.LATE_CHANGE, Leaf.LATE_RELEASE, Leaf.NO_CONTENT}
    assert {leaf for leaf, outcome in search.reports if outcome is ChangeOutcome.DECIDED} == set(story.leaves) - void
    assert ((Leaf.GRANT, ChangeOutcome.FAILED) in search.reports) == (Leaf.LATE_CHANGE in story.leaves)
    assert ((Leaf.WITHDRAWAL, ChangeOutcome.IN_FORCE) in search.reports) == (Leaf.WITHDRAWAL in story.leaves)


ATTACKS = [
    (Promise.REPORTED, Defence.QUORUM, THREE, "rotations"),
    (Promise.REPORTED, Defence.STATED_CLUSTER, THREE, "rotations"),
    (Promise.REPORTED, Defence.ONCE_DECIDED, THREE, "rotations"),
    (Promise.REPORTED, Defence.LAST_MOMENT, THREE, "late change"),
    (Promise.REPORTED, Defence.TIME_OF_CHANGES, THREE, "late release"),
    (Promise.REPORTED, Defence.SETTLED_ROSTER, WITNESSED, "new custodian"),
    (Promise.REPORTED, Defence.KEEP_READ, THREE, "continuation"),
    (Promise.REPLACED, Defence.PREDECESSOR, THREE, "rotations"),
    (Promise.REPLACED, Defence.ONCE_DECIDED, THREE, "grant"),
    (Promise.REPLACED, Defence.AT_THE_LEAF, THREE, "narrowing"),
    (Promise.REPLACED, Defence.DECIDING_SET, THREE, "narrowing"),
    (Promise.REPLACED, Defence.DECISION_AGE, FIVE, "narrowing"),
    (Promise.REPLACED, Defence.OLD_VOTERS, FIVE, "new witness"),
    (Promise.REPLACED, Defence.NEW_VOTERS, WITNESSED, "new witness"),
    (Promise.REPLACED, Defence.UNDECIDED_ROSTER, WITNESSED, "new witness"),
    (Promise.REPLACED, Defence.NO_GRACE, THREE, "new witness"),
    (Promise.REPLACED, Defence.MEMBERS_ONLY, WITNESSED, "new custodian"),
    (Promise.REPLACED, Defence.ASK_CUSTODIANS, WITNESSED, "new custodian"),
    (Promise.REPLACED, Defence.ASK_CUSTODIANS, FIVE, "reset"),
    (Promise.REPLACED, Defence.ASK_WITNESSES, WITNESSED, "reset"),
    (Promise.REPLACED, Defence.OLD_COSIGNATURES, FIVE, "reset"),
    (Promise.REPLACED, Defence.ALL_CONTINUE, WITNESSED, "continuation"),
    (Promise.REPLACED, Defence.KEEP_DECIDED, THREE, "continuation"),
    (Promise.CONFIRMED, Defence.QUORUM, THREE, "rotations"),
    (Promise.CONFIRMED, Defence.NONCE, THREE, "rotations"),
    (Promise.CONFIRMED, Defence.DECISION_AGE, WITNESSED, "rotations"),
    (Promise.CONFIRMED, Defence.SETTLED_TOPIC, THREE, "rotations"),
    (Promise.FOREIGN, Defence.CLUSTER_ID, THREE, "narrowing"),
    (Promise.FOREIGN, Defence.ROSTER_IN_FORCE, THREE, "stolen keys"),
    (Promise.RECOVERS, Defence.CONTINUATION, THREE, "narrowing"),
    (Promise.RECOVERS, Defence.DROP_UNREAD, THREE, "no content"),
    (Promise.RECOVERS, Defence.WITHOUT_THE_LOST, THREE, "restore"),
]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("promise", "defence", "cluster", "story"),
    ATTACKS,
    ids=[f"{defence.name}, {promise.name}, {story}" for promise, defence, _, story in ATTACKS],
)
def test_without_a_defence_the_search_finds_an_attack(promise, defence, cluster, story):
    with pytest.raises(Violation, match=promise.name) as found:
        LedgerSearch(cluster, STORIES[story], defence, [promise]).run()
    print(found.value)


@pytest.mark.slow
def test_every_defence_and_every_promise_has_an_attack():
    assert {defence for _, defence, _, _ in ATTACKS} == set(Defence)
    assert {promise for promise, _, _, _ in ATTACKS} == set(Promise)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "story"),
    [(THREE, STORIES["continuation"]), (WITNESSED, ONE_LEAF), (FIVE, ONE_LEAF)],
    ids=list(CLUSTERS),
)
def test_admins_who_approve_every_continuation_lose_no_decision(cluster, story):
    """They can lose a restriction that was reported before its decision. ``test_kept.py`` covers that."""
    LedgerSearch(cluster, story, Defence.KEEP_READ, set(Promise) - {Promise.REPORTED}).run()


def test_a_continuation_can_lose_what_only_a_witness_and_a_lost_custodian_had():
    """A limit of the design. The remaining custodians never saw the change, so they cannot insist on it."""
    story = Story(GRANTED, (Leaf.WITHDRAWAL,), Successor.RESTORED, continuation=True)
    LedgerSearch(THREE, story).run()
    with pytest.raises(Violation, match=r"REPLACED.*b loses its disk"):
        LedgerSearch(WITNESSED, story).run()
