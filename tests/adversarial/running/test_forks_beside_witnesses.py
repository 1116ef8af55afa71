"""A roster is decided without a custodian, and the old voters then keep that custodian in a fork."""

import pytest

from keyquorum_core.changes.agreement import Outcome
from keyquorum_core.changes.topics import ROSTER
from tests.adversarial.ledger.test_roster_decisions import later, withdrawal
from tests.adversarial.running import test_missed_rosters as missed
from tests.adversarial.running.test_missed_rosters import CORRUPT, DECEIVED, others, outcome, restart_with
from tests.support.custodian import new_roster
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import add_witness, enter_offers, knowing_decided, next_roster, serving, vouch

three, five = missed.three, missed.five


def witnessed(committee):
    """All custodians confirm a roster with a witness. Returns a fork that begins there."""
    next_roster(committee, witnesses=(add_witness(committee),))
    vouch(committee, keys=["w1"])
    enter_offers(committee, *committee.ids)
    vouch(committee, keys=["w1"])
    return committee.ledger.fork(committee.ledger.size)


def steal(committee, fork, name):
    committee.ledger.witnesses["stolen"] = fork.witnesses["stolen"] = committee.ledger.witnesses[name]


@pytest.fixture
def renewed(five):
    """A thief cosigns a withdrawal for no-1, and the roster with its new keys. The witness sees neither."""
    fork, change = witnessed(five), withdrawal(five)
    before = five.roster_envelope
    steal(five, fork, DECEIVED)
    made = prepared(five, DECEIVED)
    five.close()
    enrol(five, made.card.custodian, NEXT)
    assert five.roster.independent
    five.ledger.enter(change)
    five.ledger.enter(five.roster_envelope)
    restart_with(five, others(five), before)
    vouch(five, others(five), ["stolen"])  # they read the roster before they install it
    restart_with(five, others(five), five.roster_envelope)
    assert knowing_decided(five, change) == set(others(five))
    return fork


def test_a_custodian_whose_new_keys_are_decided_does_not_serve_in_a_fork(five, renewed):
    for _ in range(3):
        later(five, renewed)
        vouch(five, [DECEIVED], ["w1"], renewed)
    assert not (knowing_decided(five, five.roster_envelope) and DECEIVED in serving(five))


def test_a_custodian_whose_new_keys_are_decided_deceives_no_caller(five, renewed):
    later(five, renewed)
    change = withdrawal(five)
    renewed.enter(change)
    vouch(five, [DECEIVED], ["w1"], renewed)
    assert not (knowing_decided(five, five.roster_envelope) and outcome(five, change, CORRUPT) is Outcome.DECIDED)


@pytest.mark.usefixtures("renewed")
def test_all_serve_when_the_renewed_custodian_cosigns(five):
    enter_offers(five, DECEIVED)
    later(five)
    vouch(five)
    assert serving(five) == set(five.ids)


@pytest.fixture
def withheld(five):
    """The renewal of jp-1 waits for ch-2 and no-1. The operators remove ch-2, but the ledger lacks that roster."""
    fork = witnessed(five)
    witnesses, before = five.roster.independent, five.roster_envelope
    steal(five, fork, "jp-1")
    made = prepared(five, "jp-1")
    five.close()
    enrol(five, made.card.custodian, NEXT)
    five.ledger.enter(five.roster_envelope)
    restart_with(five, ["ch-2", DECEIVED], before)
    enter_offers(five, "jp-1")
    rosters = five.directory(DECEIVED) / "rosters"
    rosters.mkdir(exist_ok=True)
    (rosters / f"{five.roster.version}.json").write_bytes(five.roster_envelope)
    vouch(five, [*CORRUPT, "jp-1"], ["w1"])
    assert not knowing_decided(five, five.roster_envelope)
    five.close()
    new_roster(five, witnesses=witnesses, remove="ch-2", add=("se-1", "SE"))
    restart_with(five, [DECEIVED], before)
    five.open("ch-2", shown=False)
    return fork


def test_a_withheld_removal_does_not_end_the_wait_for_another_custodian(five, withheld):
    change = withdrawal(five)
    five.ledger.enter(change)
    vouch(five, others(five), ["w1"])
    for _ in range(3):  # only now is anyone corrupt
        later(five, withheld, five.ledger)
        vouch(five, others(five), ["w1"])
        vouch(five, ["ch-2", DECEIVED], [*CORRUPT, "stolen"], withheld)
    assert not ("jp-1" in knowing_decided(five, change) and {"jp-1", DECEIVED} <= serving(five))


@pytest.mark.usefixtures("withheld")
def test_all_serve_when_the_removal_enters_and_the_other_custodian_cosigns(five):
    five.ledger.enter(five.roster_envelope)
    restart_with(five, five.ids, five.roster_envelope)
    later(five)
    vouch(five, five.ids, ["w1"])
    assert serving(five) >= set(five.ids)


def test_a_grown_committee_has_one_history_when_the_attacker_moves(three):
    """The rule stays "any 2". The attacker has se-1 until its removal, and then ch-1."""
    fork, behind = witnessed(three), ["is-1", DECEIVED]
    witnesses, new = three.roster.independent, ["se-2", "se-3", "se-4"]
    for name in (*new, "se-1"):
        next_roster(three, witnesses=witnesses, add=(name, "SE"))
    vouch(three, ["ch-1", "se-1", *new], ["w1"])
    enter_offers(three, "ch-1")
    changes, liar = three.nodes["se-1"].changes, three.nodes["se-1"].keystore.identity()
    three.ledger.enter(changes.word(changes.newest(ROSTER), liar.public).sign(liar, three.roster, three.clock()))
    vouch(three, ["ch-1", *new], ["w1", "se-1"])
    next_roster(three, witnesses=witnesses, remove="se-1")
    change = withdrawal(three)
    three.ledger.enter(change)
    vouch(three, ["ch-1", *new], ["w1"])
    for _ in range(3):
        later(three, fork, three.ledger)
        vouch(three, new, ["w1"])
        vouch(three, behind, ["ch-1"], fork)
    assert not (knowing_decided(three, change) & serving(three, new) and serving(three, behind))
