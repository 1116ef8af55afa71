"""Deciding sets, for random quorum rules against their definition, and for the rules that people use."""

from __future__ import annotations

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keyquorum_core.commit_quorums import decisions, is_commit_quorum, meets_commit_quorums
from keyquorum_core.quorum import Quorum
from tests.support.samples.quorums import committee, quorums, subsets

pytestmark = pytest.mark.slow


@given(quorum=quorums())
def test_each_deciding_set_is_a_quorum(quorum: Quorum):
    """``tests/proof`` checks that two of them share an honest custodian."""
    assert is_commit_quorum(quorum, quorum.ids)
    assert all(quorum.is_qualified(members) for members in subsets(quorum.ids) if is_commit_quorum(quorum, members))


@given(quorum=quorums(), data=st.data())
def test_custodians_that_meet_deciding_sets_leave_none_without_an_honest_one(quorum: Quorum, data):
    chosen = data.draw(
        st.sampled_from([members for members in map(set, subsets(quorum.ids)) if meets_commit_quorums(quorum, members)])
    )
    deciding = [members for members in map(set, subsets(quorum.ids)) if is_commit_quorum(quorum, members)]
    attackers = [set(members) for members in quorum.maximal_unqualified_sets]
    assert all(chosen & each - attacker for each in deciding for attacker in attackers)


@given(quorum=quorums())
def test_the_report_says_what_trying_every_set_finds(quorum: Quorum):
    found, ids = decisions(quorum), set(quorum.ids)
    sizes = {
        count
        for count in range(len(ids) + 1)
        if all(is_commit_quorum(quorum, members) for members in combinations(quorum.ids, count))
    }
    assert found.size == min(sizes)
    assert set(found.needed) == {name for name in ids if not is_commit_quorum(quorum, ids - {name})}
    weak = [each for each in quorum.maximal_unqualified_sets if not quorum.is_qualified(ids - set(each))]
    assert bool(found.unconfirmable) is bool(weak)
    assert not weak or found.unconfirmable in weak
    assert set(found.irreplaceable) == {
        quorum.holders(index)[0] for index in range(quorum.seed_count) if len(quorum.holders(index)) == 1
    }


@pytest.mark.parametrize(
    ("threshold", "count", "size", "others", "limits"),
    [(2, 3, 3, 2, 0), (3, 5, 4, 4, 0), (5, 9, 7, 7, 0), (3, 4, 4, 3, 1), (2, 2, 2, 2, 2)],
)
def test_sizes_for_thresholds(threshold, count, size, others, limits):
    quorum = Quorum({"at_least": threshold}, committee(count))
    found = decisions(quorum)
    assert found.size == size
    assert found.needed == (quorum.ids if size == count else ())
    assert len(found.limits) == limits
    # How many have to testify for a custodian that was restored, which does not count itself.
    rest = quorum.ids[1:]
    enough = [n for n in range(len(rest) + 1) if all(meets_commit_quorums(quorum, s) for s in combinations(rest, n))]
    assert (min(enough) if enough else count) == others


@given(quorum=quorums(), data=st.data())
def test_the_largest_and_smallest_quorums_are_those_that_trying_every_set_finds(quorum, data):
    qualified = [each for each in map(set, subsets(quorum.ids)) if quorum.is_qualified(each)]
    minimal = [each for each in qualified if not any(other < each for other in qualified)]
    for count in range(len(quorum.ids)):
        assert set(quorum.needing_more_than(count)) in ([each for each in minimal if len(each) > count] or [set()])
    among = data.draw(st.sampled_from(qualified))
    possible, found = [each for each in minimal if each <= among], set(quorum.fewest_among(sorted(among)))
    assert found in possible
    assert len(found) == min(map(len, possible))
