"""Promise: replaced keys take no epoch from a custodian that has missed their replacement."""

import pytest

from keyquorum_core.encoding.members import write_members
from keyquorum_core.errors import Reason
from keyquorum_core.legacy.epoch_lists import IMPORTED, KIND, OldEpochs
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.adversarial.promises.test_epochs_in_the_ledger import ROTATED, epochs, five, invented, plant
from tests.support.ceremonies import Make, certificate_of, refused
from tests.support.renewing import NEXT, copied, open_copy, prepared
from tests.support.scenes.changes import enter, show
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import add_witness, enter_offers, knowing_decided, next_roster, vouch

__all__ = ["five"]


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


@pytest.mark.parametrize("number", [2, 999], ids=["erased", "followed"])
def test_an_import_in_a_fork_leaves_the_active_epoch(witnessed, tmp_path_factory, number):
    c, roster, victim = witnessed, witnessed.roster, witnessed.ids[0]
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    entry, now = f"key-1/{number}/{certificate_of(c, 'key-1', 2)[1].digest}", int(c.clock())
    fork, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / victim)
    for name, identity in stolen.items():
        body = write_members(OldEpochs(name, roster.digest, (entry,)))
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, body, cluster_id=roster.cluster_id)
        fork.enter(sign_bulletin(change, [identity]))
    vouch(c, [victim], keys=stolen, log=fork)
    assert c.nodes[victim].changes.has(IMPORTED)
    assert epochs(c, victim) == ROTATED


def test_a_repair_plants_no_older_epoch(witnessed, tmp_path_factory):
    c = witnessed
    _, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
    forged = invented(c, c.first, 2**53 - 1, stolen)
    assert "decided import" in str(refused(Reason.CEREMONY, plant, c, *forged, stolen))
    assert epochs(c) == [(1, "active")]
