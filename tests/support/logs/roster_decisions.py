"""Committees whose next roster a coordinator decides twice, or withholds."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import Operator
from tests.support.bed.committee import found_committee
from tests.support.custodian import new_roster
from tests.support.renewing import NEXT, copied, open_copy, prepared
from tests.support.scenes.changes import owners_change, show
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import (
    DAY,
    FIVE,
    Clock,
    add_witness,
    enter_offers,
    knowing_decided,
    next_roster,
    vouch,
)

CORRUPT, DECEIVED = ("is-1", "jp-1"), ("ch-1", "ch-2")


@pytest.fixture
def three(tmp_path):
    committee = found_committee(tmp_path, clock=Clock())
    committee.open_all()
    yield committee
    committee.close()


@pytest.fixture
def five(tmp_path):
    committee = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    committee.open_all()
    yield committee
    committee.close()


def later(committee, *logs):
    """More than the longest time for which a decision counts, with a new leaf in each history."""
    committee.clock.now += DAY + 1
    for log in logs or (committee.ledger,):
        log.fill(1)


def withhold(committee, names, envelope):
    for name in names:
        (committee.directory(name) / "roster.json").write_bytes(envelope)


def withdrawal(committee):
    owner = committee.owner
    return owners_change(committee, owner.identity, Withdrawal(owner=owner.name, identity=owner.identity.public))


def split(committee, **changes):
    """The coordinator shows a roster with a witness to no-1, and keeps two other honest custodians on the old one."""
    first, hidden = committee.roster_envelope, committee.ledger.fork(committee.ledger.size)
    committee.close()
    new_roster(committee, witnesses=(add_witness(committee),), **changes)
    committee.ledger.enter(committee.roster_envelope)
    withhold(committee, DECEIVED, first)
    for name in committee.ids:
        committee.open(name, shown=False)
    return hidden


def with_new_operator(committee, **changes):
    """The next roster, and an envelope with the signatures of the old and the new operator."""
    per, old = Identity.generate(), committee.roster
    members = {"version": old.version + 1, "previous": old.digest, "first_roster": old.cluster_id}
    roster = replace(old, **members, **changes, operators=(Operator("per", per.public),))
    return roster, sign_roster(roster, [committee.operator.identity, per])


def cut_off(c, folder):
    """ch-1 misses the new keys of the last custodian. The attacker then corrupts two others.

    Returns the fork that ch-1 reads, and the attacker's three keys."""
    victim, *_, replaced = c.ids
    before = c.roster
    stolen = {name: c.nodes[name].identity for name in c.ids[2:]}
    fork, disk = c.ledger.fork(c.ledger.size), copied(c, victim, folder)
    card = prepared(c, replaced).card.custodian
    c.close()
    enrol(c, card, NEXT)
    c.ledger.enter(c.roster_envelope)
    for name in c.ids[1:]:
        c.open(name, shown=False)
    enter_offers(c, replaced)
    assert not vouch(c, keys=["w1"])
    assert knowing_decided(c, c.roster_envelope) == set(c.ids[1:])
    c.nodes[victim], c.roster = open_copy(c, disk), before
    return fork, stolen


@pytest.fixture
def witnessed(five):
    next_roster(five, witnesses=(add_witness(five),))
    show(five)
    enter_offers(five, *five.ids[:2])
    show(five)
    return five
