"""A custodian misses a roster's leaf. Later, the attacker has a quorum of the old roster, but none of the new one."""

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from tests.support.custodian import new_roster
from tests.support.logs.missed_rosters import (
    CORRUPT,
    DECEIVED,
    five,
    grown,
    others,
    outcome,
    restart_with,
    run_both,
    three,
)
from tests.support.logs.roster_decisions import later, withdrawal
from tests.support.scenes.transitions import (
    add_witness,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    vouch,
)

__all__ = ["five", "grown", "three"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
def test_no_custodian_serves_for_days_without_a_decided_withdrawal(three, grown):
    change = withdrawal(three)
    three.ledger.enter(change)
    run_both(three, *grown)
    assert not (knowing_decided(three, change) and DECEIVED in serving(three))


@pytest.mark.sampled(1)
def test_no_withdrawal_is_called_decided_while_others_serve_without_it(three, grown):
    fork, keys = grown
    change = withdrawal(three)
    fork.enter(change)
    vouch(three, [DECEIVED], CORRUPT, fork)
    reported = outcome(three, change, CORRUPT)
    run_both(three, fork, keys)
    assert not (reported is ChangeOutcome.DECIDED and serving(three, ["jp-1", "se-1"]))


@pytest.mark.sampled(1)
def test_a_stricter_rule_is_decided_when_the_last_custodian_cosigns(three, grown):
    later(three)
    vouch(three, keys=grown[1])
    assert serving(three) == knowing_decided(three, three.roster_envelope) == set(three.ids)


@pytest.mark.sampled(1)
def test_a_stricter_rule_is_decided_when_the_absent_custodian_is_removed(three, grown):
    next_roster(three, witnesses=three.roster.independent, remove=DECEIVED)
    later(three)
    vouch(three, keys=grown[1])
    assert serving(three) >= set(CORRUPT)


def test_replaced_keys_deceive_no_caller_with_the_new_roster(five):
    before, fork = five.roster_envelope, five.ledger.fork(five.ledger.size)
    five.ledger.witnesses["stolen"] = fork.witnesses["stolen"] = five.ledger.witnesses["jp-1"]
    five.close()
    five.directory("jp-1").rename(five.folder / "stolen")
    new_roster(five, replace="jp-1")
    five.ledger.enter(five.roster_envelope)
    restart_with(five, [*CORRUPT, "ch-2", DECEIVED], before)
    vouch(five, [*CORRUPT, "ch-2"], ["stolen"])  # they read the roster before they install it
    restart_with(five, [*CORRUPT, "ch-2"], five.roster_envelope)
    for _ in range(3):
        later(five, fork, five.ledger)
        vouch(five, others(five))
    change = withdrawal(five)
    for content in (change, five.roster_envelope):
        fork.enter(content)
        vouch(five, [DECEIVED], (*CORRUPT, "stolen"), fork)
    reported = outcome(five, change, CORRUPT)
    later(five)
    vouch(five, others(five))
    assert not (reported is ChangeOutcome.DECIDED and serving(five, ["ch-2"]))


def test_a_custodian_may_miss_one_replacement_but_not_two_in_a_row(five):
    witnesses = (add_witness(five),)

    def is_decided_without_it(replaced):
        five.close()
        five.directory(replaced).rename(five.folder / f"stolen-{five.roster.version}")
        next_roster(five, witnesses=witnesses, replace=replaced)
        vouch(five, others(five), ["w1"])
        return "ch-1" in knowing_decided(five, five.roster_envelope)

    next_roster(five, witnesses=witnesses)
    vouch(five, keys=["w1"])
    enter_offers(five, DECEIVED)
    assert is_decided_without_it("jp-1")
    assert not is_decided_without_it("ch-2")
    vouch(five, keys=["w1"])
    assert {"ch-1", DECEIVED} <= knowing_decided(five, five.roster_envelope)
    enter_offers(five, DECEIVED)
    assert is_decided_without_it("is-1")


def test_a_replaced_witness_needs_all_custodians_or_its_return(five):
    """A limit of the design."""
    old, new = add_witness(five), add_witness(five, "w2")
    next_roster(five, witnesses=(old,))
    vouch(five, keys=["w1"])
    next_roster(five, witnesses=(new,))
    later(five)
    vouch(five, others(five), ["w1", "w2"])
    assert not serving(five)
    next_roster(five, witnesses=(old, new))
    vouch(five, others(five), ["w1", "w2"])
    assert serving(five) == set(others(five))
