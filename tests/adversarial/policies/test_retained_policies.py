"""A policy that a continuation has left out outlasts the bundles for other custodians."""

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.logs.continuations import continue_with
from tests.support.logs.documents import cluster
from tests.support.scenes.transitions import withhold_decisions

__all__ = ["cluster"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("had_one", [False, True])
def test_a_later_policy_for_others_does_not_end_a_kept_one(cluster, had_one):
    first = cluster.policy() if had_one else None
    if first:
        cluster.enter(first)
    committee, before = cluster.committee, dict(cluster.committee.ledger.contents)
    withhold_decisions(committee)
    cluster.enter(cluster.policy("medical", after=first))
    continue_with(committee, before)
    cluster.node = committee.nodes["ch-1"]
    assert cluster.ask("medical") is Reason.POLICY
    cluster.clock.now += 60
    cluster.enter(others := cluster.policy(custodians=("is-1",), after=first))
    assert (cluster.ask(), cluster.ask("medical")) == (None, Reason.POLICY)
    assert not any(peek_bulletin(others).digest in held() for held in cluster.node.reader.changes.held_back)
    cluster.enter(own := cluster.policy(after=others))
    cluster.enter(cluster.policy(custodians=("is-1",), after=own))
    assert cluster.ask("medical") is None
