"""Custodians that join, return or get new keys after a continuation."""

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.operators.roster import peek_roster
from tests.support.bed.committee import found_committee
from tests.support.custodian import new_roster
from tests.support.logs.missed_rosters import CORRUPT, DECEIVED, five, others, outcome, restart_with, settle, three
from tests.support.logs.roster_decisions import later, withdrawal
from tests.support.renewing import NEXT, prepared
from tests.support.scenes import restoring
from tests.support.scenes.transitions import (
    FIVE,
    Clock,
    add_witness,
    approve,
    continue_log,
    knowing_decided,
    next_roster,
    serving,
    successor,
    vouch,
)

__all__ = ["five", "three"]
pytestmark = pytest.mark.slow


def continue_whole(committee, **changes):
    continue_log(committee, committee.ledger.checkpoint().checkpoint, sorted(committee.ledger.contents), **changes)


def restore(committee):
    restoring.wreck_and_restore(committee, DECEIVED)
    committee.ledger.enter(committee.roster_envelope)
    restart_with(committee, [], b"")
    later(committee)  # the others stop serving while they wait
    vouch(committee)
    node = committee.nodes[DECEIVED]
    approve(node, "restore")
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, restoring.all_say(committee, DECEIVED, nonce))


def rekey(committee):
    made = prepared(committee, DECEIVED)
    committee.close()
    restoring.enrol(committee, made.card.custodian, NEXT)
    committee.ledger.enter(committee.roster_envelope)
    restart_with(committee, [], b"")


def replace(committee):
    committee.close()
    committee.directory(DECEIVED).rename(committee.folder / "lost")
    next_roster(committee, replace=DECEIVED, witnesses=committee.roster.independent)


def add(committee):
    next_roster(committee, add=("se-1", "SE"), witnesses=committee.roster.independent)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", [restore, rekey, replace, add])
@pytest.mark.parametrize("state", ["undecided", "confirmed", "with a later witness"])
@pytest.mark.parametrize("size", ["three", "five"])
def test_all_serve_after_a_continuation_and_a_further_roster(request, size, state, step):
    committee = request.getfixturevalue(size)
    continue_whole(committee)
    if state != "undecided":
        settle(committee)
    if state == "with a later witness":
        next_roster(committee, witnesses=(add_witness(committee),))
        settle(committee)
    step(committee)
    later(committee)
    settle(committee)
    assert serving(committee) == set(committee.ids)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", [restore, rekey, replace])
def test_new_dates_do_not_wait_for_a_custodian_that_has_confirmed_its_new_keys(five, step):
    continue_whole(five)
    settle(five)
    step(five)
    settle(five)
    next_roster(five)
    later(five)
    settle(five, others(five))
    assert serving(five) == set(others(five))


@pytest.fixture(params=["continuation", "removal"])
def added_twice(tmp_path, request):
    """A lost roster has added no-1 and a witness. A later roster adds no-1 again. Also gives the lost history."""
    committee = found_committee(tmp_path, (*FIVE[:4], ("se-1", "SE")), {"at_least": 3}, clock=Clock())
    committee.open_all()
    first, envelope, old = committee.roster, committee.roster_envelope, committee.ledger
    changes, size = sorted(old.contents), old.size
    committee.close()
    new_roster(committee, add=(DECEIVED, "NO"), witnesses=(add_witness(committee),))
    rival, card, fork = committee.roster_envelope, committee.roster.custodian(DECEIVED), old.fork(size)
    old.enter(rival)
    restart_with(committee, others(committee), envelope)
    vouch(committee, ["ch-2", "jp-1"])
    vouch(committee, [DECEIVED], [*CORRUPT, "ch-2", "jp-1", "w1"])
    assert knowing_decided(committee, rival) == {DECEIVED}
    committee.roster, committee.roster_envelope = first, envelope
    if request.param == "continuation":
        continue_log(committee, old.checkpoint().checkpoint, changes)
    else:
        committee.ledger = fork
        for name in ("ch-2", "jp-1"):
            committee.close()
            committee.directory(name).rename(tmp_path / f"lost-{name}")
            new_roster(committee, replace=name)
            fork.enter(committee.roster_envelope)
            for each in committee.ids:
                folder = committee.directory(each) / "rosters"
                folder.mkdir(exist_ok=True)
                (folder / f"{committee.roster.version}.json").write_bytes(committee.roster_envelope)
        restart_with(committee, [], b"")
    settle(committee)
    assert knowing_decided(committee, committee.roster_envelope) == set(committee.ids)
    committee.roster_envelope = successor(committee, custodians=(*committee.roster.custodians, card))
    committee.roster = peek_roster(committee.roster_envelope)
    committee.ledger.enter(committee.roster_envelope)
    restart_with(committee, others(committee), committee.roster_envelope)
    settle(committee, others(committee))
    yield committee, old
    committee.close()


@pytest.mark.sampled(1)
def test_an_added_custodian_can_stay_with_a_lost_roster(added_twice):
    """A stated limit (docs/spec/roster.md)."""
    committee, old = added_twice
    change = withdrawal(committee)
    committee.ledger.enter(change)
    for _ in range(3):
        later(committee, old, committee.ledger)
        vouch(committee, others(committee))
        vouch(committee, [DECEIVED], [*CORRUPT, "w1"], old)
    assert knowing_decided(committee, change) == set(others(committee))
    assert DECEIVED in serving(committee)


@pytest.mark.sampled(1)
def test_an_added_custodian_with_a_lost_roster_deceives_no_caller(added_twice):
    committee, old = added_twice
    change = withdrawal(committee)
    old.enter(change)
    for each in committee.ledger.contents.values():
        old.enter(each)
    vouch(committee, [DECEIVED], [*CORRUPT, "w1"], old)
    assert outcome(committee, change, CORRUPT) is ChangeOutcome.UNKNOWN
