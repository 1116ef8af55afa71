"""Promise: less than a quorum of custodians cannot make their own key look confirmed, or get others blamed."""

from __future__ import annotations

import secrets

import pytest

from keyquorum_core.derivation import Combiner, context, contributions
from keyquorum_core.quorum import Custodian, Quorum

CONTEXT = context("key-1", 1, "data", b"s" * 32)
CASES = [
    ({"at_least": 2}, 3, 1),
    ({"at_least": 3}, 5, 2),
    ({"at_least": 4}, 7, 3),
    ({"at_least": 3, "jurisdictions": 2}, 6, 2),
]


class Plot:
    """The liars agree on a false contribution to a seed that they share with as few others as possible."""

    def __init__(self, rule, size, liars):
        where = ("CH", "IS", "JP", "NO")
        names = [Custodian(f"c-{i}", where[i % 4]) for i in range(size)]
        self.quorum = Quorum(rule, names)
        self.liars = self.quorum.ids[1 : liars + 1]
        assert not self.quorum.is_qualified(self.liars)
        seeds = {i: secrets.token_bytes(32) for i in range(self.quorum.seed_count)}
        held = {name: self.quorum.indices_of(name) for name in self.quorum.ids}
        self.said = {name: contributions({i: seeds[i] for i in held[name]}, CONTEXT) for name in held}
        honest = Combiner(self.quorum, CONTEXT)
        for name in held:
            honest.add(name, dict(self.said[name]))
        self.right = honest.conclude(require_confirmed=True).key
        shared = [i for i in seeds if set(self.liars) <= set(self.quorum.holders(i))]
        self.seed = min(shared, key=lambda i: len(self.quorum.holders(i)))
        self.victims = set(self.quorum.holders(self.seed)) - set(self.liars)
        fake = secrets.token_bytes(32)
        for name in self.liars:
            self.said[name][self.seed] = fake

    def answers(self, order, **known):
        combiner = Combiner(self.quorum, CONTEXT, **known)
        for name in order:
            combiner.add(name, self.said[name])
            assert set(combiner.blamed) <= set(self.liars)
        return combiner


@pytest.mark.parametrize(("rule", "size", "liars"), CASES)
@pytest.mark.parametrize("backwards", [False, True])
def test_a_planted_key_is_not_confirmed_and_the_right_one_is_kept_beside_it(rule, size, liars, backwards):
    plot = Plot(rule, size, liars)
    order = sorted(plot.quorum.ids, reverse=backwards)
    found = plot.answers(order).conclude()
    assert not found.confirmed
    assert plot.right.root in {found.key.root, *(other.root for other in found.others)}


@pytest.mark.parametrize(("rule", "size", "liars"), CASES)
def test_a_coordinator_that_keeps_honest_answers_back_gains_no_confirmation(rule, size, liars):
    plot = Plot(rule, size, liars)
    found = plot.answers([name for name in plot.quorum.ids if name not in plot.victims]).result()
    assert found is None or (not found.confirmed and set(found.missing) == plot.victims)


@pytest.mark.parametrize(("rule", "size", "liars"), CASES)
def test_the_check_of_a_planted_key_blames_no_honest_custodian_when_the_lies_are_repeated(rule, size, liars):
    plot = Plot(rule, size, liars)
    found = plot.answers(plot.quorum.ids).conclude()
    planted = next((key for key in (found.key, *found.others) if key.root != plot.right.root), found.key)
    later = plot.answers(plot.quorum.ids, key_check=planted.key_check, check_confirmed=found.confirmed)
    assert later.conclude().key == planted
    assert not later.conclude().confirmed


@pytest.mark.parametrize(("rule", "size", "liars"), CASES)
def test_a_confirmed_check_does_not_confirm_the_other_keys_of_a_file(rule, size, liars):
    plot = Plot(rule, size, liars)
    names = [name for name in plot.quorum.ids if name not in plot.victims]
    planted = plot.answers(names).conclude().key
    later = plot.answers(names, key_check=plot.right.key_check, check_confirmed=True, other_checks=[planted.key_check])
    assert (later.conclude().key, later.conclude().confirmed) == (planted, False)
