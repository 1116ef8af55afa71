"""Neither a fork, nor replaced keys, nor a liar can invent, hide or erase an epoch from before the migration."""

from contextlib import closing

import pytest

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.statement import Question
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import Reason
from keyquorum_core.migration.epoch_lists import IMPORTED, KIND, OldEpochs
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1.custodian_pb2 import EndorseRequest
from tests.support import ceremonies
from tests.support.ceremonies import Make, Rebuild, certificate_of, refused
from tests.support.keys.epochs import (
    ROTATED,
    call,
    epochs,
    invented,
    is_valid,
    plant,
)
from tests.support.logs.continuations import bring_back, continue_with, shown
from tests.support.logs.forks import CUT_OFF, lose
from tests.support.logs.live_continuations import refuse_and_continue
from tests.support.logs.roster_decisions import cut_off, witnessed
from tests.support.migration.committees import committee, five, migrate, migrated, offers, older_committee
from tests.support.renewing import renew
from tests.support.scenes.changes import enter, show
from tests.support.scenes.transitions import (
    add_witness,
    enter_offers,
    knowing_decided,
    next_roster,
    vouch,
    withhold_decisions,
)

__all__ = ["committee", "five", "witnessed"]
pytestmark = pytest.mark.slow


def import_in_fork(c, fork, stolen, entry):
    roster, now = c.roster, int(c.clock())
    for name, identity in stolen.items():
        body = write_members(OldEpochs(name, roster.digest, (entry,)))
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, body, cluster_id=roster.cluster_id)
        fork.enter(sign_bulletin(change, [identity]))
    vouch(c, ["ch-1"], keys=stolen, log=fork)
    assert c.nodes["ch-1"].changes.has(IMPORTED)


def false_lists(c, number, digest=""):
    """An import that calls this epoch erased. The attacker takes each key after the one before it is replaced."""
    first, now, lists = c.roster, int(c.clock()), []
    entry = f"key-1/{number}/{digest or certificate_of(c, 'key-1', number)[1].digest}"
    for name in c.ids:
        body = write_members(OldEpochs(name, first.digest, (entry,)))
        change = Bulletin(first.cluster, KIND, 1, now, now + 1, body, cluster_id=first.cluster_id)
        lists.append(sign_bulletin(change, [c.nodes[name].identity]))
        renew(c, name)
        c.ledger.enter(c.roster_envelope)
        enter_offers(c, name)
        assert not vouch(c)
        assert knowing_decided(c, c.roster_envelope) == set(c.ids)
    return lists


def endorse(node, epoch):
    return call(node, "Endorse", EndorseRequest(key_id="key-1", epoch=epoch))


def stated(c, name):
    return state(c.nodes["ch-1"], Question("ab" * 16, (), (), keys=(name,))).keys.get(name)


def test_a_fresh_rotation_mends_a_false_import(witnessed, tmp_path_factory):
    c, disk = witnessed, tmp_path_factory.mktemp("disk") / "ch-1"
    fork, stolen = cut_off(c, disk)
    import_in_fork(c, fork, stolen, f"key-1/999/{invented(c, c.first, 999, stolen)[0].digest}/held")
    assert stated(c, "key-1/999") is None
    bring_back(c, disk)
    vouch(c, keys=["w1"])
    enter_offers(c, *c.ids)
    vouch(c, keys=["w1"])
    make = Make.rotate(c, "key-1", kind=CeremonyKind.GENERATE)
    for name in c.ids:
        ceremonies.approve(c, name, make.envelope)
    c.ledger.enter(make.confirm().certificate)
    vouch(c, keys=["w1"])
    assert epochs(c) == [(1, "retired"), (2, "active")]
    assert shown(c, certificate_of(c, "key-1", 2)[1]) == "active"
    assert stated(c, "key-1/1") == f"1/{certificate_of(c, 'key-1', 1)[1].digest}"


@pytest.mark.quick
def test_a_fork_confirms_no_retired_epoch(tmp_path, tmp_path_factory, monkeypatch):
    def echoed(_, question):
        said = state(c.nodes["ch-1"], question)
        return {name: said.sign(c.nodes[name].identity) for name in ("ch-1", *c.ids[2:4])}

    with migrated("five-half-activated", tmp_path) as c:
        retired = certificate_of(c, "key-1", 1)[1]
        next_roster(c, witnesses=(add_witness(c),))
        show(c)
        enter_offers(c, *c.ids[:2])
        show(c)
        fork, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
        assert epochs(c, c.ids[-1]) == ROTATED
        import_in_fork(c, fork, stolen, f"key-1/1/{retired.digest}/held")
        fork.enter(c.roster_envelope)
        vouch(c, ["ch-1"], log=fork)
        c.roster, node = peek_roster(c.roster_envelope), c.nodes["ch-1"]
        monkeypatch.setattr(f"{shown.__module__}.signed_statements", echoed)
        ended = []
        assert shown(c, retired, lambda _, epoch, __: ended.append(epoch)) == "unconfirmed"
        assert retired.plan.epoch - 1 not in ended
        refused(Reason.NO_QUORUM, node.older_epochs.require_confirmed, node.epochs.active("key-1", 1))


def test_a_stale_custodian_is_repaired_without_operators_after_the_import(tmp_path):
    with migrated("five-stale", tmp_path) as c:
        refused(Reason.CEREMONY, Rebuild(c, "key-1", 2, "ch-1", ordered_by=OrderedBy.POLICY).restore)
        enter_offers(c, *c.ids)
        show(c)
        Rebuild(c, "key-1", 2, "ch-1", ordered_by=OrderedBy.POLICY).restore()
        assert epochs(c) == [(1, "retired"), (2, "active")]


@pytest.mark.quick
def test_a_custodian_that_missed_a_rotation_endorses_no_sealing_key(tmp_path):
    with migrated("five-stale", tmp_path) as c:
        enter_offers(c, *c.ids[:-1])
        vouch(c)
        refused(Reason.NO_QUORUM, endorse, c.nodes["ch-1"], 1)
        enter_offers(c, c.ids[-1])
        vouch(c)
        refused(Reason.KEY_STATE, endorse, c.nodes["ch-1"], 1)
        assert endorse(c.nodes["is-1"], 2)


@pytest.mark.quick
def test_a_quorum_of_the_older_roster_cannot_plant_an_epoch(tmp_path):
    """The rule becomes "3 of 3", so is-1 and no-1 are no quorum any more."""
    with closing(older_committee("three", tmp_path)) as committee:
        migrate(committee, rule={"at_least": 3})
        committee.roster, present = committee.first, committee.roster
        found, envelope, seeds = invented(committee, committee.first, 2**53 - 1)
        committee.roster = present
        enter(committee, envelope)
        assert not is_valid(committee, envelope)
        assert "too few custodians vouch" in refused(Reason.CEREMONY, plant, committee, found, envelope, seeds).message
        assert epochs(committee) == [(1, "active")]


@pytest.mark.quick
def test_an_epoch_of_an_older_roster_is_not_repaired_after_a_rotation_in_the_ledger(tmp_path):
    with migrated("three", tmp_path) as committee:
        Make.rotate(committee, "key-1").activate()
        found, envelope, seeds = invented(committee, committee.first, 3)
        enter(committee, envelope)
        assert not is_valid(committee, envelope)
        refused(Reason.LEDGER_UNWITNESSED, plant, committee, found, envelope, seeds)
        assert epochs(committee) == ROTATED


def test_a_repair_plants_no_older_epoch(witnessed, tmp_path_factory):
    c = witnessed
    _, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
    forged = invented(c, c.first, 2**53 - 1, stolen)
    assert "committed import" in str(refused(Reason.CEREMONY, plant, c, *forged, stolen))
    assert epochs(c) == [(1, "active")]


def test_replaced_keys_erase_no_epoch_in_a_refused_log(committee):
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    refuse_and_continue(c, before, *false_lists(c, 2))
    assert {epochs(c, name)[-1] for name in c.ids} == {(2, "active")}


def test_an_imported_epoch_whose_successor_was_left_out_takes_no_new_work_and_can_be_replaced(committee):
    enter_offers(committee, *committee.ids)
    vouch(committee)
    imported, changes = certificate_of(committee, "key-1", 1)[1], dict(committee.ledger.contents)
    assert shown(committee, imported) == "active"
    withhold_decisions(committee)
    committee.ledger.enter(Make.rotate(committee, "key-1").confirm().certificate)
    vouch(committee)
    continue_with(committee, changes)
    assert shown(committee, imported) == "unconfirmed"

    make = Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE, epoch=3, certificate=imported.digest)
    for name in committee.ids:
        ceremonies.approve(committee, name, make.envelope)
    committee.ledger.enter(make.confirm().certificate)
    vouch(committee)
    assert shown(committee, peek_certificate(make.certificate)) == "active"


def test_a_custodian_whose_list_was_lost_offers_a_new_one(committee):
    lose(committee, *offers(committee, CUT_OFF, KIND))
    enter_offers(committee, *committee.ids)
    vouch(committee)
    assert shown(committee, certificate_of(committee, "key-1", 1)[1]) == "active"
