"""The coordinator and one operator leave nothing behind that stops rotations, repairs or backups (G5, G7)."""

import shutil

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.cancellations import Cancellation
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason
from keyquorum_custodian.decide.ceremonies import making as make_checks
from keyquorum_custodian.drills.faults import faults_of
from tests.support.ceremonies import Make, Rebuild, refused
from tests.support.keys.lasting_harm import by_one, c, cluster, finish
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter, show
from tests.support.scenes.transitions import approve, enter_offers, next_roster, vouch

__all__ = ["c"]
pytestmark = pytest.mark.slow

POLICY = {"ordered_by": OrderedBy.POLICY}


@pytest.fixture
def five(tmp_path):
    yield from cluster(tmp_path, 5)


def test_one_operator_uses_up_no_numbers_of_a_key_that_is_still_to_come(c):
    refused(Reason.CEREMONY, by_one(Make(c, c.plan("next", MAX_INTEGER, certificate="ab" * 32))).propose)


def test_cancelled_plans_raise_the_limit_only_for_the_operators_threshold(c):
    by_one(Make.rotate(c, "real", epoch=501)).confirm().cancel()
    refused(Reason.CEREMONY, by_one(Make.rotate(c, "real", epoch=502)).propose)
    finish(Make.rotate(c, "real", epoch=502))
    assert c.nodes["ch-1"].keystore.newest_epoch("real").epoch == 502


def test_the_last_room_in_backups_is_for_the_operators_threshold(c, monkeypatch):
    monkeypatch.setattr(make_checks, "MAX_EPOCHS", 8)
    finish(Make.rotate(c, "canary", **POLICY))
    refused(Reason.QUOTA, Make.rotate(c, "canary", **POLICY).propose)
    for _ in range(3):
        finish(by_one(Make.rotate(c, "real")))
    refused(Reason.QUOTA, by_one(Make.rotate(c, "real")).propose)
    finish(Make.rotate(c, "real"))
    assert c.nodes["ch-1"].keystore.epoch_count() == 8


def test_seeds_under_a_taken_id_block_no_repair(five, tmp_path):
    """is-1 is left out of a real rotation. It has confirmed a canary rotation with that id."""

    c, others = five, [name for name in five.ids if name != "is-1"]
    real = Make.rotate(c, "real", present=others)
    c.close()
    for name in others:
        shutil.copytree(c.directory(name), tmp_path / "before" / name)
    c.open_all()
    Make.rotate(c, "canary", ceremony_id=real.id, **POLICY).deliver().confirm_one("is-1")
    c.close()
    for name in others:  # they forget the id
        shutil.rmtree(c.directory(name))
        shutil.copytree(tmp_path / "before" / name, c.directory(name))
    c.open_all()
    finish(real)
    Rebuild(c, "real", 2, "is-1").restore()
    c.close()
    assert c.open("is-1").keystore.epoch("real", 2).state == "active"


def due_key(c):
    finish(Make(c, c.plan("due", policy=KeyPolicy(rotate_after_seconds=3600))))
    c.clock.now += 3601
    show(c)


def abandon(c, key, epoch, *at):
    make = Make.rotate(c, key, epoch=epoch, **POLICY).deliver()
    for name in at:
        make.confirm_one(name)
    make.cancel()


def test_one_operator_gets_past_the_numbers_that_the_coordinator_has_used(c):
    due_key(c)
    abandon(c, "due", 251, "ch-1")
    refused(Reason.CEREMONY, Make.rotate(c, "due", epoch=252, **POLICY).propose)
    finish(by_one(Make.rotate(c, "due", epoch=252)))
    assert c.nodes["ch-1"].keystore.newest_epoch("due").epoch == 252


def test_abandoned_rotations_block_no_restore(c):
    for key, name in (("canary", "is-1"), ("real", "no-1")):
        by_one(Make.rotate(c, key, epoch=501)).deliver().confirm_one(name)
    restoring.wreck_and_restore(c, "ch-1")
    c.ledger.enter(c.roster_envelope)
    for name in c.ids:
        c.open(name, shown=False)
    vouch(c)
    approve(node := c.nodes["ch-1"], "restore")
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, restoring.all_say(c, "ch-1", nonce))
    assert node.keystore.signed_epoch("real") == 501


def test_epochs_that_a_drill_has_lost_take_room_too(c, monkeypatch):
    monkeypatch.setattr(make_checks, "MAX_EPOCHS", 8)
    make = Make.rotate(c, "canary", **POLICY).confirm()
    for node in c.nodes.values():
        faults_of(node).inject("ab" * 16, "canary", "lost", seconds=1)
    finish(make)
    assert c.nodes["ch-1"].keystore.epoch_count() < 4
    refused(Reason.QUOTA, Make.rotate(c, "canary", **POLICY).propose)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("end", ["its date", "a roster", "a cancellation"])
def test_a_forgotten_proposal_keeps_its_number_only_until_its_end(c, end):
    (forgotten := Make.rotate(c, "canary", **POLICY)).propose_one("ch-1")
    refused(Reason.EXISTS, Make.rotate(c, "canary").propose_one, "ch-1")
    if end == "its date":
        c.clock.now += 10 * 86400
    elif end == "a roster":
        next_roster(c)
    else:
        enter(c, Cancellation(forgotten.id).sign(c.operator.identity, c.roster, int(c.clock())))
    for _ in range(3):
        show(c)
        enter_offers(c, *c.ids)
    finish(Make.rotate(c, "canary"))
    assert c.nodes["ch-1"].keystore.newest_epoch("canary").epoch == 2


@pytest.mark.quick
def test_withheld_certificates_take_room_too(c, monkeypatch):
    monkeypatch.setattr(make_checks, "MAX_EPOCHS", 8)
    for key in ("first", "second"):
        by_one(Make(c, c.plan(key))).confirm()
    refused(Reason.QUOTA, by_one(Make(c, c.plan("third"))).propose)


def test_a_clock_that_is_set_back_makes_no_old_view_current(c):
    node, now = c.nodes["ch-1"], int(c.clock())
    node.reader.require_current(now)
    node.keystore.save_highest_time(now + 3 * 86400)
    refused(Reason.LEDGER_UNWITNESSED, node.reader.require_current, now)
