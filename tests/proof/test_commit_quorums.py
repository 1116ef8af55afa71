"""The product's commit quorums satisfy the proof's axioms: any two share an honest custodian (docs/spec/proof.md)."""

import json

import pytest
from hypothesis import given, seed, settings

from keyquorum_core.commit_quorums import is_commit_quorum
from keyquorum_core.quorum import Custodian, Quorum
from tests.proof.interpretation import AXIOMS, attackers_of, commit_quorums_of, minimal, world_of
from tests.proof.shipped_rules import named_thresholds, written_rules
from tests.support.samples.quorums import committee, quorums, subsets

WRITTEN = written_rules()
REFUSED = (20, 40)
"""The documentation names this rule as one that has too many seeds."""
THRESHOLDS = [threshold for threshold in named_thresholds() if threshold != REFUSED]
MOST_ENUMERATED = 7


def assert_axioms(quorum, commit_quorums, attackers):
    assert commit_quorums, "the axioms would hold trivially"
    assert attackers
    for malicious in attackers:
        world = world_of(quorum.ids, malicious, commit_quorums)
        assert world.satisfies(AXIOMS), f"{quorum}: two commit quorums share no one except {sorted(malicious)}"


def assert_axioms_for_all_sets(quorum):
    assert_axioms(quorum, commit_quorums_of(quorum), attackers_of(quorum))


def test_the_search_finds_each_form_of_shipped_rule():
    files = {place.partition(":")[0] for place in WRITTEN}
    assert files >= {"examples/quorum.yaml", "docs/tutorials/risk-simulation.md", "docs/guides/setup/production.md"}
    assert {(2, 3), (2, 4), (3, 5), (4, 6), (8, 16)} <= set(THRESHOLDS)


@pytest.mark.parametrize("place", WRITTEN)
def test_each_written_rule_satisfies_the_axioms(place):
    assert_axioms_for_all_sets(WRITTEN[place])


@pytest.mark.parametrize(("needed", "count"), THRESHOLDS)
def test_each_named_threshold_satisfies_the_axioms(needed, count):
    quorum = Quorum({"at_least": needed}, committee(count))
    if count <= MOST_ENUMERATED:
        assert_axioms_for_all_sets(quorum)
        return
    # The rule treats all custodians alike. So the first and the last ones overlap least, and the attacker does best
    # with neighbours in the middle.
    ids = quorum.ids
    ends = [frozenset(end) for size in range(count + 1) for end in (ids[:size], ids[size:])]
    attackers = [ids[first : first + needed - 1] for first in range(count)]
    assert_axioms(quorum, minimal([end for end in ends if is_commit_quorum(quorum, end)]), attackers)


def test_the_rule_with_too_many_cosigners_satisfies_the_axioms():
    """The specification of the ledger has it in words: "8 of 9, or both A and B"."""
    rule = {"any_of": [{"at_least": 8}, {"at_least": 2, "of": ["a", "b"]}]}
    assert_axioms_for_all_sets(Quorum(rule, [Custodian(name, "CH") for name in "abcdefghi"]))


@pytest.mark.slow
def test_random_rules_satisfy_the_axioms():
    tried = set()

    @seed(1)
    @settings(max_examples=250, database=None)
    @given(quorum=quorums(MOST_ENUMERATED))
    def check(quorum):
        tried.add(json.dumps(quorum.rule))
        assert_axioms_for_all_sets(quorum)

    check()
    for field in ("all_of", "any_of", "of", "jurisdictions", "include"):
        assert sum(f'"{field}"' in rule for rule in tried) >= 10, f"too few rules had {field}"


@pytest.mark.parametrize(("needed", "count"), [(2, 3), (3, 5)])
def test_ordinary_quorums_would_not_satisfy_the_axioms(needed, count):
    quorum = Quorum({"at_least": needed}, committee(count))
    ordinary = [members for members in subsets(quorum.ids) if quorum.is_qualified(members)]
    assert not any(world_of(quorum.ids, malicious, ordinary).satisfies(AXIOMS) for malicious in attackers_of(quorum))
