"""A custodian keeps its old view of the ledger, although the others do not count it as remaining."""

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.operators.roster import peek_roster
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
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import (
    add_witness,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    successor,
    vouch,
)

__all__ = ["five", "grown", "three"]
pytestmark = pytest.mark.slow


def readmit(committee, keys):
    """The operators remove no-1, as the guide advises. Later they name it again."""
    everyone = committee.roster.custodians
    next_roster(committee, witnesses=committee.roster.independent, remove=DECEIVED)
    vouch(committee, keys=keys)
    missed_rosters = committee.directory(DECEIVED) / "rosters"
    missed_rosters.mkdir(exist_ok=True)
    (missed_rosters / f"{committee.roster.version}.json").write_bytes(committee.roster_envelope)
    committee.roster_envelope = successor(committee, custodians=everyone)
    committee.roster = peek_roster(committee.roster_envelope)
    committee.ledger.enter(committee.roster_envelope)
    return committee.roster_envelope


def return_after_removal(committee, _fork, keys):
    envelope = readmit(committee, keys)
    restart_with(committee, committee.ids, envelope)


def renew_after_theft(committee, fork, keys, *, handover=False):
    """A thief cosigns the stricter rule for no-1, which then renews its keys. The fork gets the handover."""
    vouch(committee, others(committee), [*keys, DECEIVED])
    if handover:
        changes, stolen = committee.nodes["jp-1"].changes, committee.nodes[DECEIVED].keystore.identity()
        word = changes.commit_declaration(changes.newest(ROSTER), stolen.public)
        committee.ledger.enter(word.sign(stolen, committee.roster, committee.clock()))
    made = prepared(committee, DECEIVED)
    committee.close()
    enrol(committee, made.card.custodian, NEXT)
    committee.ledger.enter(committee.roster_envelope)
    restart_with(committee, [], b"")
    offers = [each for offer in committee.nodes[DECEIVED].changes.offers for each in offer()]
    (signed,) = (each for each in offers if name_of(each).topic.kind == "handover")
    fork.enter(signed)
    if handover:
        committee.ledger.enter(signed)


def renew_after_forged_word(committee, fork, keys):
    renew_after_theft(committee, fork, keys, handover=True)


@pytest.fixture(params=[return_after_removal, renew_after_theft, renew_after_forged_word])
def returned(three, grown, request):
    request.param(three, *grown)
    vouch(three, others(three), grown[1])
    return grown


@pytest.mark.sampled(1)
def test_a_returned_custodian_does_not_serve_for_days_without_a_decided_withdrawal(three, returned):
    change = withdrawal(three)
    three.ledger.enter(change)
    run_both(three, *returned)
    assert not (knowing_decided(three, change) and DECEIVED in serving(three))


@pytest.mark.sampled(1)
def test_a_returned_custodian_deceives_no_caller(three, returned):
    fork, keys = returned
    change = withdrawal(three)
    fork.enter(change)
    run_both(three, fork, keys)
    assert not (outcome(three, change, CORRUPT) is ChangeOutcome.DECIDED and serving(three, ["jp-1", "se-1"]))


@pytest.mark.sampled(1)
def test_all_serve_when_the_returned_custodian_cosigns(three, returned):
    vouch(three, keys=returned[1])
    enter_offers(three, DECEIVED)
    later(three)
    vouch(three, keys=returned[1])
    assert serving(three) == set(three.ids)


def test_a_custodian_catches_up_without_those_that_have_decided_the_roster(five):
    witnesses = (add_witness(five),)
    next_roster(five, witnesses=witnesses)
    vouch(five, keys=["w1"])
    enter_offers(five, *five.ids)
    five.close()
    five.directory("jp-1").rename(five.folder / "lost")
    next_roster(five, witnesses=witnesses, replace="jp-1")
    vouch(five, others(five), ["w1"])
    enter_offers(five, *others(five))
    later(five)
    vouch(five, ["ch-2", "jp-1", DECEIVED], ["w1"])
    assert DECEIVED in serving(five)


@pytest.mark.sampled(1)
def test_new_dates_wait_for_a_custodian_that_has_not_confirmed_a_stricter_rule(three, grown):
    """A limit of the design."""
    vouch(three, keys=grown[1])
    enter_offers(three, *others(three))
    next_roster(three, witnesses=three.roster.independent)
    later(three)
    vouch(three, others(three), grown[1])
    assert not serving(three)


@pytest.mark.sampled(1)
def test_a_removed_custodian_serves_while_its_old_voters_vouch(three, grown):
    """A limit of the design."""
    next_roster(three, witnesses=three.roster.independent, remove=DECEIVED)
    three.open(DECEIVED, shown=False)
    run_both(three, *grown)
    assert "ch-1" in knowing_decided(three, three.roster_envelope)
    assert DECEIVED in serving(three)
