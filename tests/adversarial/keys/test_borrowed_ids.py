"""Only its own erasure takes an epoch's seeds off a disk, whatever ids and delays the coordinator chooses (G6)."""

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyState
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from tests.support.ceremonies import Destroy, Make, Rebuild, approve, refused
from tests.support.keys.epochs import DAY, committee, epochs, five
from tests.support.scenes import transitions
from tests.support.scenes.changes import ask, enter, show

__all__ = ["committee", "five"]
pytestmark = pytest.mark.slow

UNSIGNED = {"ordered_by": OrderedBy.POLICY}


def on_disk(c, name, make):
    return {i for (i,) in c.nodes[name].keystore.select("SELECT idx FROM seeds WHERE ceremony_id = ?", make.id)}


def lost(c, names, make):
    return set(range(c.quorum.seed_count)).difference(*(on_disk(c, name, make) for name in names))


def rotated_without_ch1(c):
    make = Make.rotate(c, "key-1", present=c.ids[1:]).confirm()
    enter(c, make.certificate)
    return make


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("repaired", [True, False])
def test_an_absent_custodian_refuses_the_id_of_an_epoch(five, repaired):
    make = rotated_without_ch1(five)
    if repaired:
        Rebuild(five, "key-1", 2, "ch-1", **UNSIGNED).restore()
    refused(Reason.CEREMONY, Rebuild(five, "key-1", 1, "no-1", ceremony_id=make.id, **UNSIGNED).propose_one, "ch-1")


def test_a_ceremony_with_the_same_id_does_not_stop_a_repair(five):
    make, store = Make.rotate(five, "key-1", present=five.ids[1:]).confirm(), five.nodes["ch-1"].keystore
    five.nodes["ch-1"].ceremonies.propose(Make(five, five.plan("other", 1, ceremony_id=make.id)).envelope)
    with store.transaction():  # without signatures, the coordinator can invent the others' parts
        store.replace_parts_by_seeds(row := store.ceremony(make.id), dict.fromkeys(range(10), bytes(32)))
    enter(five, make.certificate)
    Rebuild(five, "key-1", 2, "ch-1", **UNSIGNED).restore()
    assert on_disk(five, "ch-1", make) == set(five.quorum.indices_of("ch-1"))
    refused(Reason.STATE, store.replace_parts_by_seeds, row, {99: bytes(32)})
    refused(Reason.STATE, store.move_ceremony, make.id, CeremonyState.SHARED, 0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("decision", ["approved", "cancelled", "cancelled afterwards"])
def test_a_ceremony_does_not_decide_another_request_with_its_id(committee, decision):
    node = committee.nodes["ch-1"]
    approvals = node.ceremonies.approvals
    requests = AdminRequests(node.keystore, approvals, "continuation")
    requests.approved(["a log"], [])
    borrowed = requests.open
    if decision == "cancelled afterwards":
        Rebuild(committee, "key-1", 1, "no-1", ceremony_id=borrowed, **UNSIGNED).propose_one("ch-1")
    else:
        requests.withdraw()
        refused(Reason.APPROVAL, node.ceremonies.propose, Destroy(committee, "key-1", 1, ceremony_id=borrowed).envelope)
    if decision == "approved":
        approvals.decide(borrowed, node.keystore.approval(borrowed).subject, approve=True)
    else:
        node.ceremonies.cancel(borrowed)
    assert not requests.approved(["a log"], [])
    assert [each.kind for each in approvals.pending()] == ["continuation"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ending", ["cancelled", "erased"])
def test_an_id_from_before_the_repair_erases_nothing(five, ending):
    make = Make.rotate(five, "key-1", present=five.ids[1:]).confirm()
    Rebuild(five, "key-1", 1, "no-1", ceremony_id=make.id, **UNSIGNED).propose_one("ch-1")
    enter(five, make.certificate)
    Rebuild(five, "key-1", 2, "ch-1", **UNSIGNED).restore()
    if ending == "cancelled":
        five.nodes["ch-1"].ceremonies.cancel(make.id)
    else:
        five.clock.now += 31 * DAY
        show(five)
        enter(five, merge(list(Destroy(five, "key-1", 1, **UNSIGNED).propose().consents.values())))
        assert epochs(five) == [(1, "destroyed"), (2, "active")]
    assert not lost(five, five.ids[:3], make)


@pytest.mark.parametrize(("retain", "delay"), [(0, 2), (30 * DAY, 31 * DAY)])
def test_a_late_decision_spares_the_seeds_of_the_next_epoch(committee, retain, delay):
    c = committee

    def decide_without_telling_ch1(content):
        c.ledger.enter(content)
        assert not transitions.vouch(c, ["ch-1"])  # it reads and cosigns
        show(c, names=c.ids[1:])

    decide_without_telling_ch1(Make.rotate(c, "key-1", policy=KeyPolicy(retain_seconds=retain)).confirm().certificate)
    fresh = Make.rotate(c, "key-1", kind=CeremonyKind.GENERATE)
    for name in c.ids:
        approve(c, name, fresh.envelope)
    decide_without_telling_ch1(fresh.confirm().certificate)
    digest = name_of(fresh.certificate).digest
    assert ask(c, changes=[digest]).confirmation(digest).outcome == "decided"
    assert on_disk(c, "ch-1", fresh)
    c.clock.now += delay
    show(c)
    assert ask(c, changes=[digest]).confirmation(digest).outcome == "in force"
    assert not lost(c, ["ch-1", "is-1"], fresh)
    assert epochs(c)[-1] == (3, "active")
