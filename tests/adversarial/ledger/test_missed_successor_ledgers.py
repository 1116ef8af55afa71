"""A custodian misses a continuation or an approved removal, and a later roster names it."""

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.entries.successor_ledger import continue_from
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.roster import peek_roster
from tests.support.custodian import new_roster
from tests.support.ledger import MemoryLog
from tests.support.logs.missed_rosters import CORRUPT, DECEIVED, five, others, outcome, restart_with
from tests.support.logs.roster_decisions import later, withdrawal, withhold
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import (
    add_witness,
    approve,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    successor,
    vouch,
)

__all__ = ["five"]
pytestmark = pytest.mark.slow

WITNESS = ["w1"]


def continue_unseen(committee, before, **changes):
    """A whole continuation. no-1 keeps the roster from ``before``."""
    old = committee.ledger
    new = committee.ledger = MemoryLog(LogSigner.generate(f"{old.signer.origin}-2"), committee.clock, old.witnesses)
    new.append(continue_from(old.signer.keys, old.checkpoint().checkpoint, committee.clock()).to_bytes())
    for index, content in old.contents.items():
        new.contents[new.size] = content
        new.append(old.tail(old.size).leaves[index])
    committee.close()
    new_roster(committee, log_key=new.signer.keys, witnesses=committee.roster.independent, **changes)
    new.enter(committee.roster_envelope)
    missed_rosters = committee.directory(DECEIVED) / "rosters"
    missed_rosters.mkdir(exist_ok=True)
    (missed_rosters / f"{committee.roster.version}.json").write_bytes(committee.roster_envelope)
    restart_with(committee, [DECEIVED], before)


def renew_after_theft(committee, before):
    """A thief cosigns the continuation for no-1. The next roster has new keys for it."""
    continue_unseen(committee, before)
    vouch(committee, others(committee), [*WITNESS, DECEIVED])
    assert knowing_decided(committee, committee.roster_envelope) == set(others(committee))
    made = prepared(committee, DECEIVED)
    committee.close()
    enrol(committee, made.card.custodian, NEXT)


def return_after_removal(committee, before):
    """The continuation leaves out no-1, which is stopped. The next roster names it again."""
    everyone = committee.roster.custodians
    continue_unseen(committee, before, remove=DECEIVED)
    vouch(committee, keys=WITNESS)
    for node in committee.nodes.values():
        approve(node, "lost-custodian")
    vouch(committee, keys=WITNESS)
    assert knowing_decided(committee, committee.roster_envelope) == set(others(committee))
    committee.roster_envelope = successor(committee, custodians=everyone)
    committee.roster = peek_roster(committee.roster_envelope)
    withhold(committee, others(committee), committee.roster_envelope)


@pytest.fixture(params=[renew_after_theft, return_after_removal])
def old_log(five, request):
    next_roster(five, witnesses=(add_witness(five),))
    vouch(five, keys=WITNESS)
    enter_offers(five, *five.ids)
    vouch(five, keys=WITNESS)
    old, before = five.ledger, five.roster_envelope
    request.param(five, before)
    five.ledger.enter(five.roster_envelope)
    restart_with(five, [DECEIVED], before)
    vouch(five, others(five), WITNESS)
    return old


@pytest.mark.sampled(1)
def test_no_custodian_serves_the_old_log_for_days_without_a_decided_withdrawal(five, old_log):
    change = withdrawal(five)
    five.ledger.enter(change)
    for _ in range(3):
        later(five, old_log, five.ledger)
        vouch(five, others(five), WITNESS)
        vouch(five, [DECEIVED], [*CORRUPT, *WITNESS], old_log)
    assert not (knowing_decided(five, change) and DECEIVED in serving(five))


@pytest.mark.sampled(1)
def test_no_withdrawal_in_the_old_log_is_called_decided_while_others_serve_without_it(five, old_log):
    change = withdrawal(five)
    old_log.enter(change)
    for index in sorted(five.ledger.contents)[-2:]:  # the rosters that no-1 has missed
        old_log.enter(five.ledger.contents[index])
    vouch(five, [DECEIVED], [*CORRUPT, *WITNESS], old_log)
    reported = outcome(five, change, CORRUPT)
    later(five)
    vouch(five, others(five), WITNESS)
    assert not (reported is ChangeOutcome.DECIDED and serving(five, ["ch-2", "jp-1"]))


@pytest.mark.sampled(1)
def test_all_serve_when_that_custodian_follows_the_continuation(five, old_log):
    restart_with(five, [DECEIVED], five.roster_envelope)
    vouch(five, keys=WITNESS)
    enter_offers(five, *five.ids)
    later(five)
    vouch(five, keys=WITNESS)
    assert serving(five) == set(five.ids)


@pytest.mark.sampled(1)
def test_the_others_serve_when_that_custodian_is_removed(five, old_log):
    next_roster(five, witnesses=five.roster.independent, remove=DECEIVED)
    later(five)
    vouch(five, keys=WITNESS)
    assert serving(five) == set(five.ids)


AWAY, STAYING = ("jp-1", DECEIVED), (*CORRUPT, "ch-2")


@pytest.fixture
def fork(five):
    """Two custodians are stopped, and removed with approvals. A roster with a witness names them again."""
    first, fork = five.roster, five.ledger.fork(five.ledger.size)

    def change(**members):
        five.roster_envelope = successor(five, **members)
        five.roster = peek_roster(five.roster_envelope)
        five.ledger.enter(five.roster_envelope)
        for name in AWAY:
            (five.directory(name) / "rosters").mkdir(exist_ok=True)
            (five.directory(name) / "rosters" / f"{five.roster.version}.json").write_bytes(five.roster_envelope)
        restart_with(five, STAYING, five.roster_envelope)

    change(custodians=tuple(each for each in first.custodians if each.id in STAYING), quorum={"at_least": 2})
    vouch(five)
    for node in five.nodes.values():
        approve(node, "lost-custodian")
    vouch(five)
    assert knowing_decided(five, five.roster_envelope) == set(STAYING)
    change(custodians=first.custodians, quorum=first.quorum, independent=(add_witness(five),), witnesses_needed=1)
    vouch(five, STAYING, WITNESS)
    return fork


def test_two_returned_custodians_do_not_serve_for_days_without_a_decided_withdrawal(five, fork):
    change = withdrawal(five)
    five.ledger.enter(change)
    for _ in range(3):
        later(five, fork, five.ledger)
        vouch(five, STAYING, WITNESS)
        vouch(five, AWAY, CORRUPT, fork)
    assert not ("ch-2" in knowing_decided(five, change) and serving(five, AWAY))


def test_all_serve_when_the_two_returned_custodians_cosign(five, fork):
    restart_with(five, AWAY, five.roster_envelope)
    later(five)
    vouch(five, keys=WITNESS)
    assert serving(five) == set(five.ids)


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("more", [{"jurisdictions": 3}, {"include": {"jurisdiction": "CH"}}], ids=str)
def test_a_rule_with_stricter_jurisdictions_waits_for_every_custodian(five, more):
    next_roster(five, rule={"at_least": 3, **more}, witnesses=(add_witness(five),))
    vouch(five, others(five), WITNESS)
    assert not knowing_decided(five, five.roster_envelope)
    vouch(five, keys=WITNESS)
    assert knowing_decided(five, five.roster_envelope) == set(five.ids)
