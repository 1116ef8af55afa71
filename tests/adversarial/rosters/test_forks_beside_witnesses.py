"""A roster is decided without a custodian, and the old voters then keep that custodian in a fork."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.operators.roster import sign_roster
from tests.support.bed.committee import found_committee
from tests.support.custodian import new_roster
from tests.support.logs.missed_rosters import CORRUPT, DECEIVED, five, others, outcome, restart_with, three
from tests.support.logs.roster_decisions import later, withdrawal
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import (
    Clock,
    add_witness,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    vouch,
)

__all__ = ["five", "three"]
pytestmark = pytest.mark.slow

NEWCOMERS = ("se-1", "se-2", "se-3")


def witnessed(committee, names=("w1",)):
    """All custodians confirm a roster with these witnesses. Returns a fork that begins there."""
    next_roster(committee, witnesses=tuple(add_witness(committee, name) for name in names))
    vouch(committee, keys=names)
    enter_offers(committee, *committee.ids)
    vouch(committee, keys=names)
    return committee.ledger.fork(committee.ledger.size)


def steal(committee, fork, name):
    committee.ledger.witnesses["stolen"] = fork.witnesses["stolen"] = committee.ledger.witnesses[name]


@pytest.fixture
def renewed(five):
    return renew(five, witnessed(five))


def renew(five, fork, witnesses=()):
    """A thief cosigns a withdrawal for no-1, and the roster with its new keys. Only these ``witnesses`` see them."""
    change = withdrawal(five)
    before = five.roster_envelope
    steal(five, fork, DECEIVED)
    made = prepared(five, DECEIVED)
    five.close()
    enrol(five, made.card.custodian, NEXT)
    assert five.roster.independent
    five.ledger.enter(change)
    five.ledger.enter(five.roster_envelope)
    restart_with(five, others(five), before)
    vouch(five, others(five), ["stolen", *witnesses])  # they read the roster before they install it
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
    assert not (knowing_decided(five, five.roster_envelope) and outcome(five, change, CORRUPT) is ChangeOutcome.DECIDED)


def test_one_corrupt_witness_of_four_keeps_no_renewed_custodian_in_a_fork(five):
    fork = renew(five, witnessed(five, ["w1", "w2", "w3", "w4"]), ["w1", "w2"])
    later(five, fork)
    vouch(five, [DECEIVED], ["w1", "w3", "w4"], fork)
    assert not (knowing_decided(five, five.roster_envelope) and DECEIVED in serving(five))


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
    three.ledger.enter(
        changes.commit_declaration(changes.newest(ROSTER), liar.public).sign(liar, three.roster, three.clock())
    )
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


@pytest.fixture
def young(tmp_path):
    """A committee of three whose ledger has had a witness from its start."""
    committee = found_committee(tmp_path, clock=Clock())
    committee.roster = replace(committee.roster, independent=(add_witness(committee),), witnesses_needed=1)
    committee.roster_envelope = sign_roster(committee.roster, [committee.operator.identity])
    committee.ledger.enter(committee.roster_envelope)
    restart_with(committee, committee.ids, committee.roster_envelope)
    vouch(committee, keys=["w1"])
    yield committee
    committee.close()


@pytest.fixture
def confirmed(young):
    """The old custodians decide "3 of 4" without the witness, and no-1 confirms it. Two more custodians follow.

    Gives a fork that has the same changes, but lacks a decided release.
    """
    fork, witnesses = young.ledger.fork(young.ledger.size), young.roster.independent
    young.ledger.append(b"a release")
    size = young.ledger.size
    next_roster(young, witnesses=witnesses, add=(NEWCOMERS[0], "SE"), rule={"at_least": 3})
    vouch(young, [*CORRUPT, DECEIVED])
    assert DECEIVED in knowing_decided(young, young.roster_envelope)
    enter_offers(young, DECEIVED)
    for name in NEWCOMERS[1:]:
        next_roster(young, witnesses=witnesses, add=(name, "SE"), rule={"at_least": 3})
    for index in range(size, young.ledger.size):
        fork.enter(young.ledger.contents[index])
    return fork


def test_a_confirmation_from_another_branch_leads_no_newcomer_into_a_fork(young, confirmed):
    for _ in range(3):  # only now is anyone corrupt
        later(young, confirmed)
        vouch(young, NEWCOMERS, [*CORRUPT, "w1"], confirmed)
    assert not serving(young, NEWCOMERS)


@pytest.mark.usefixtures("confirmed")
def test_the_newcomers_serve_when_all_old_custodians_cosign(young):
    later(young)
    vouch(young, keys=["w1"])
    assert serving(young) == set(young.ids)
