"""Promise: an import of older epochs that replaced keys have signed in a fork or a false log has no lasting effect."""

import shutil
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.epochs import EpochRange
from keyquorum_core.changes.statement import Question
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.migration.epoch_lists import HELD, IMPORTED, KIND, OldEpochs, old_epoch, old_key
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_custodian.server.calls import description
from keyquorum_custodian.server.calls.statements import state
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from keyquorum_custodian.trust.approvals import AdminApprovals
from tests.support import ceremonies
from tests.support.ceremonies import Make, Rebuild, certificate_of, refused
from tests.support.keys.epochs import (
    ROTATED,
    epochs,
    invented,
    never_got,
    plant,
)
from tests.support.legacy.committees import list_of, open_older_committee, open_upgraded_committee
from tests.support.legacy.false_imports import false_lists, import_in_fork
from tests.support.logs.continuations import bring_back, continue_real_log, continue_with, last, show_false_log, shown
from tests.support.logs.forks import CUT_OFF, HONEST, LIAR, lose
from tests.support.logs.live_continuations import refuse_and_continue
from tests.support.logs.roster_decisions import cut_off, witnessed
from tests.support.scenes.changes import enter, let_ledger_decide, show
from tests.support.scenes.restoring import back_up_without_changes, wreck_and_restore
from tests.support.scenes.transitions import (
    approve,
    continue_log,
    enter_offers,
    knowing_decided,
    next_roster,
    vouch,
    withhold_decisions,
)

__all__ = ["witnessed"]
pytestmark = pytest.mark.slow


@pytest.fixture
def committee(tmp_path):
    with open_upgraded_committee(tmp_path) as made:
        yield made


@pytest.fixture
def five(tmp_path):
    with open_upgraded_committee(tmp_path, 5) as made:
        yield made


def stated(c, name):
    return state(c.nodes["ch-1"], Question("ab" * 16, (), (), keys=(name,))).keys.get(name)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("number", [1, 999])
def test_a_fresh_rotation_mends_a_false_import(witnessed, tmp_path_factory, number):
    c, disk = witnessed, tmp_path_factory.mktemp("disk") / "ch-1"
    fork, stolen = cut_off(c, disk)
    false = invented(c, c.first, number, stolen)[0].digest if number > 1 else "f" * 64
    import_in_fork(c, fork, stolen, f"key-1/{number}/{false}/held")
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


def test_a_custodian_does_not_name_an_epoch_that_a_fork_has_imported(witnessed, tmp_path_factory):
    c = witnessed
    fork, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
    import_in_fork(c, fork, stolen, f"key-1/999/{invented(c, c.first, 999, stolen)[0].digest}/held")
    assert stated(c, "key-1/999") is None


def test_a_stale_custodian_is_repaired_without_operators_after_the_import(tmp_path):
    with open_older_committee(tmp_path, 5) as (c, _):
        Make.rotate(c, "key-1", present=c.ids[1:]).activate()
        let_ledger_decide(c)
        refused(Reason.CEREMONY, Rebuild(c, "key-1", 2, "ch-1", ordered_by=OrderedBy.POLICY).restore)
        enter_offers(c, *c.ids)
        show(c)
        Rebuild(c, "key-1", 2, "ch-1", ordered_by=OrderedBy.POLICY).restore()
        assert epochs(c) == [(1, "retired"), (2, "active")]


def test_no_client_takes_an_epoch_that_a_fork_has_imported(witnessed, tmp_path_factory, monkeypatch):
    c, disk = witnessed, tmp_path_factory.mktemp("disk") / "ch-1"
    fork, stolen = cut_off(c, disk)
    found = invented(c, c.first, 999, stolen)[0]
    import_in_fork(c, fork, stolen, f"key-1/999/{found.digest}/held")
    fork.enter(c.roster_envelope)
    vouch(c, ["ch-1"], log=fork)
    c.roster = peek_roster(c.roster_envelope)

    def echoed(_, question):
        said = state(c.nodes["ch-1"], question)
        return {name: said.sign(c.nodes[name].identity) for name in ("ch-1", *c.ids[2:4])}

    monkeypatch.setattr(f"{shown.__module__}.signed_statements", echoed)
    with pytest.raises(KeyquorumError, match="no quorum of custodians confirms"):
        pytest.fail(f"the client calls it {shown(c, found)}")


def test_a_replaced_custodian_gets_an_older_epoch(five):
    c, rosters = five, [five.roster_envelope, sign_roster(five.first, [five.operator.identity])]
    c.close()
    c.directory("no-1").rename(c.folder / "lost")
    next_roster(c, replace="no-1")
    for _ in range(3):
        vouch(c)
        for node in c.nodes.values():
            for each in node.ceremonies.approvals.pending():
                node.ceremonies.approvals.decide(each.request_id, each.subject, approve=True)
    rebuild = Rebuild(c, "key-1", 1, "no-1", kind=CeremonyKind.REPLACE)
    c.nodes["no-1"].ceremonies._steps._learn_rosters(rosters)
    for name in c.ids:
        ceremonies.approve(c, name, rebuild.envelope, rebuild.certificate)
    rebuild.restore()
    assert epochs(c, "no-1") == [(1, "active")]


@pytest.mark.sampled(1)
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
    assert "committed import" in str(refused(Reason.CEREMONY, plant, c, *forged, stolen))
    assert epochs(c) == [(1, "active")]


# -- false logs --------------------------------------------------------------------------------------------------------


def test_replaced_keys_erase_no_epoch_in_a_refused_log(committee):
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    refuse_and_continue(c, before, *false_lists(c, 2))
    assert {epochs(c, name)[-1] for name in c.ids} == {(2, "active")}


def test_replaced_keys_erase_no_epoch_at_a_restored_custodian(committee, monkeypatch):
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    lists, real = false_lists(c, 1), c.ledger
    wreck_and_restore(c, "ch-1", back_up_without_changes(c, "ch-1"))
    real.enter(c.roster_envelope)
    continue_log(c, last(real, real.size - 1), before, entered=False)
    vouch(c)
    c.nodes["ch-1"].reader.require_complete()
    for each in lists:
        c.ledger.enter(each)
    vouch(c)
    assert epochs(c) == [(1, "active")]

    # It keeps the false import beside the next log.
    monkeypatch.setattr(AdminRequests, "approved", lambda *_: True)
    real.signer, c.ledger = c.ledger.signer, real
    real.enter(c.roster_envelope)
    continue_log(c, last(real), real.contents)
    c.nodes["ch-1"].witness.update(c.ledger.update(0))
    c.nodes["ch-1"].reader.require_complete()
    vouch(c)
    assert "ch-1" in knowing_decided(c, c.roster_envelope)
    assert epochs(c) == [(1, "active")]


def test_a_restored_custodian_keeps_no_import_of_replaced_keys(committee, monkeypatch):
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    lists = false_lists(c, 1, "f" * 64)
    wreck_and_restore(c, "ch-1", back_up_without_changes(c, "ch-1"))
    real = show_false_log(c, before, lists)
    approve(c.nodes["ch-1"], "restore")
    node = continue_real_log(c, real, monkeypatch)
    node.older_epochs.require_confirmed(node.epochs.active("key-1", 1))
    assert not node.decisions.warnings()


def test_a_repair_retires_no_epoch_by_a_refused_log(committee, monkeypatch):
    monkeypatch.setattr(AdminRequests, "approved", lambda *_: True)
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    lists = false_lists(c, 9, "f" * 64)
    c.close()
    shutil.rmtree(c.directory("ch-1"))
    next_roster(c, replace="ch-1")
    assert not vouch(c)
    continue_log(c, last(c.ledger), c.ledger.contents)
    false = c.ledger.fork(1 + len(before))
    for each in lists:
        false.enter(each)
    assert vouch(c, ["ch-1"], log=false)
    assert not vouch(c, ["is-1", "no-1"])
    for row in c.nodes["is-1"].keystore.select("SELECT digest, version, payload FROM rosters"):
        c.nodes["ch-1"].keystore.keep_roster(*row)
    monkeypatch.setattr(AdminApprovals, "automatic", lambda *_: True)
    repair = Rebuild(c, "key-1", 1, "ch-1", kind=CeremonyKind.REPLACE)
    with suppress(UnavailableError):
        repair.restore()
    assert (1, "retired") not in epochs(c)
    continue_log(c, last(c.ledger), c.ledger.contents)
    assert not vouch(c)
    Rebuild(c, "key-1", 1, "ch-1", kind=CeremonyKind.REPLACE).restore()
    assert epochs(c) == [(1, "active")]


# -- imports that a continuation loses or keeps ------------------------------------------------------------------------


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


def test_a_custodian_lists_an_imported_epoch_that_it_lacks_if_the_import_was_left_out(committee):
    changes = dict(committee.ledger.contents)
    withhold_decisions(committee)
    enter_offers(committee, *committee.ids)
    vouch(committee)
    continue_with(committee, changes)
    node = committee.nodes["ch-1"]
    node.epochs.remove("key-1", 1)
    assert description._lacking(node) == ["key-1/1"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("certificate", ["unseen", "in a fork", "kept"])
def test_a_forks_certificate_keeps_no_epoch_out_of_the_import(tmp_path, certificate):
    """Only ch-1 admits to epoch 2. Two others have missed it, and two lie."""
    with open_older_committee(tmp_path, 5) as (five, _):
        first, others = certificate_of(five, "key-1", 1)[1], five.ids[1:]
        Make.rotate(five, "key-1").activate()
        never_got(SimpleNamespace(committee=five), "key-1", 2, others)
        for name in others:
            forget_ceremony(five.nodes[name].keystore)
        let_ledger_decide(five)
        rival = Make.rotate(five, "key-1", present=others, epoch=2, certificate=first.digest).confirm()
        if certificate != "unseen":
            fork = five.ledger.fork(five.ledger.size)
            fork.enter(rival.certificate)
            five.nodes.pop("ch-1").close()  # a restart, so that it signs its list again
            five.open("ch-1", shown=False)
            vouch(five, ["ch-1"], log=fork)
        if certificate == "kept":
            continue_with(five, five.ledger.contents)
        for name in five.ids:
            five.ledger.enter(list_of(five, name))
        vouch(five, others)
        five.nodes.pop("ch-1").close()
        assert shown(five, first) == "unconfirmed"


def forget_ceremony(keystore):
    with keystore.transaction():
        keystore.change("DELETE FROM ceremonies WHERE epoch = 2")
        keystore.change("DELETE FROM signed_epochs WHERE epoch = 2")


def import_beside_a_fork(committee, in_fork, in_log):
    """ch-1 keeps one import and reads another. Each is given as the entries in the lists of the other two."""
    own, fork = list_of(committee, "ch-1"), committee.ledger.fork(committee.ledger.size)
    for log, entries in ((fork, in_fork), (committee.ledger, in_log)):
        log.enter(own)
        for name, entry in zip((HONEST, LIAR), entries, strict=True):
            change = peek_bulletin(list_of(committee, name))
            change = replace(change, body={**change.body, "epochs": [entry]})
            log.enter(sign_bulletin(change, [committee.nodes[name].identity]))
    vouch(committee, ["ch-1"], log=fork)
    continue_with(committee, committee.ledger.contents)
    return committee.nodes["ch-1"]


ENTRY = f"key-2/2/{'a' * 64}"


def test_a_kept_import_hides_no_newest_epoch(committee):
    node = import_beside_a_fork(committee, (ENTRY, f"key-2/9/{'b' * 64}"), (ENTRY, ENTRY))
    assert node.changes.restricting(old_key("key-2"))[-1].value == "9"
    assert node.ceremonies._context.imported("key-2") == 2


def test_a_kept_import_confirms_no_epoch_that_the_log_has_a_later_one_of(committee):
    node = import_beside_a_fork(committee, (ENTRY, ENTRY), (ENTRY, f"key-2/9/{'b' * 64}"))
    assert node.changes.restricting(old_key("key-2"))[-1].value == f"2/{'a' * 64}"
    epoch = SimpleNamespace(key_id="key-2", epoch=2, certificate_digest="a" * 64)
    refused(Reason.NO_QUORUM, node.older_epochs.require_confirmed, epoch)


def test_a_kept_import_hides_no_seeds(committee):
    node = import_beside_a_fork(committee, (ENTRY, ENTRY), (ENTRY, ENTRY + HELD))
    assert node.changes.restricting(old_epoch("key-2/2"))[-1].value == ENTRY
    assert node.older_epochs.has_seeds("key-2/2")


def test_a_liars_kept_list_does_not_stop_the_replacement_of_a_lost_epoch(tmp_path):
    """ch-1 has missed epoch 2. In its fork, the liar lists an invented later one."""
    with open_older_committee(tmp_path, 3) as (three, _):
        Make.rotate(three, "key-1").activate()
        never_got(SimpleNamespace(committee=three), "key-1", 2, [CUT_OFF])
        let_ledger_decide(three)
        for name in (CUT_OFF, HONEST):
            three.ledger.enter(list_of(three, name))
        fork, true = three.ledger.fork(three.ledger.size), list_of(three, LIAR)
        change = peek_bulletin(true)
        change = replace(change, body={**change.body, "epochs": [f"key-1/9/{'b' * 64}"]})
        fork.enter(sign_bulletin(change, [three.nodes[LIAR].identity]))
        vouch(three, [CUT_OFF], log=fork)
        three.ledger.enter(true)
        continue_with(three, three.ledger.contents)
        make = Make.rotate(three, "key-1", kind=CeremonyKind.GENERATE)
        for name in three.ids:
            ceremonies.approve(three, name, make.envelope)
        enter(three, make.confirm().certificate)
        assert shown(three, certificate_of(three, "key-1", 3)[1]) == "active"


def test_a_custodian_whose_list_was_lost_offers_a_new_one(committee):
    lose(committee, list_of(committee, CUT_OFF))
    enter_offers(committee, *committee.ids)
    vouch(committee)
    assert shown(committee, certificate_of(committee, "key-1", 1)[1]) == "active"


def test_a_kept_certificate_hides_no_first_epoch_of_the_log(committee):
    """A repair takes an earlier roster's certificate only for a number below that one."""
    in_log = Make.rotate(committee, "key-1").confirm()
    in_log.cancel()
    fork = committee.ledger.fork(committee.ledger.size)
    fork.enter(Make.rotate(committee, "key-1", epoch=3).confirm().certificate)
    vouch(committee, ["ch-1"], log=fork)
    committee.ledger.enter(in_log.certificate)
    continue_with(committee, committee.ledger.contents)
    assert committee.nodes["ch-1"].ceremonies._context.span("key-1") == EpochRange(2, 3)
