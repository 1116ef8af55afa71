"""The proof that two decided histories never conflict (docs/spec/proof.md)."""

import pytest
import z3
from z3 import Not, sat, unsat

from tests.proof.model import ALL, Assumption, State, axioms, run_of, steps

BEFORE = State(0)
AFTER = State(1)
STEPS = steps(BEFORE, AFTER, ALL)


def solve(*formulas):
    solver = z3.Solver()
    solver.set(timeout=120_000)
    solver.add(*formulas)
    return solver.check()


def test_the_invariant_holds_at_first():
    assert solve(*axioms(ALL), BEFORE.is_initial(), Not(BEFORE.keeps_votes())) == unsat


@pytest.mark.parametrize("name", STEPS)
def test_each_step_is_possible_and_keeps_the_invariant(name):
    premises = *axioms(ALL), BEFORE.keeps_votes(), STEPS[name]
    assert solve(*premises) == sat
    assert solve(*premises, Not(AFTER.keeps_votes())) == unsat


def test_the_invariant_excludes_conflicting_decisions():
    assert solve(*axioms(ALL), BEFORE.keeps_votes(), Not(BEFORE.is_safe())) == unsat


ATTACKS = {
    Assumption.ACCEPTS_EXTENSIONS: "accept decide accept decide",
    Assumption.COSIGNS_ACCEPTED: "cosign decide cosign decide",
    Assumption.DECIDES_BY_VOTES: "decide decide",
    Assumption.HONEST_OVERLAP: "accept decide accept decide",
    Assumption.DURABLE_DISKS: "accept decide forget accept decide",
    Assumption.UNFORGEABLE: "forge decide forge decide",
    Assumption.NO_COLLISIONS: "accept decide decide",
}


@pytest.mark.parametrize("assumption", Assumption, ids=lambda assumption: assumption.name.lower())
def test_without_an_assumption_a_run_decides_conflicting_histories(assumption):
    formulas, last = run_of(ATTACKS[assumption].split(), ALL - {assumption})
    assert solve(*formulas, Not(last.is_safe())) == sat


@pytest.mark.parametrize(("is_enough", "verdict"), [(z3.ArithRef.__gt__, unsat), (z3.ArithRef.__ge__, sat)])
def test_two_deciding_sets_share_an_honest_custodian(is_enough, verdict):
    """One seed has only honest holders. A deciding set has more than half of them. Exactly half would be too few."""
    regions = in_both, only_first, only_second, _ = z3.Ints("in_both only_first only_second in_neither")
    holders = z3.Sum(regions)
    deciding = [is_enough(2 * (in_both + own), holders) for own in (only_first, only_second)]
    assert solve(*(count >= 0 for count in regions), holders > 0, *deciding, in_both == 0) == verdict
