"""A custodian compares a plan with the ledger before it asks its admin, and before a step does any work.

A step repeats some of these checks after each wait. The tests of the first check call it directly.
"""

from dataclasses import replace

import pytest

from keyquorum_core.ceremony.plan import PLAN_LIFETIME
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep
from keyquorum_core.changes.epochs import ERASED, epoch_topic
from keyquorum_core.changes.state import InForce
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER
from keyquorum_custodian.decide.ceremonies.rebuilding import check_rebuilding
from keyquorum_custodian.offload import at_once
from keyquorum_custodian.trust.data_notices import DataNotices
from tests.support.ceremonies import Destroy, Make, Rebuild, order, refused
from tests.support.keys.epochs import cancel
from tests.support.keys.notices import SLOTS, committee, due, keeping, tell
from tests.support.scenes.transitions import DAY, approve, asked, continue_log, vouch, withhold_decisions

__all__ = ["committee"]

DIGEST = "cd" * 32


def check_repair(committee, repair):
    at_once(check_rebuilding(committee.nodes["ch-1"].ceremonies._context, repair.plan, repair.certificate))


def test_an_erasure_must_name_the_suite_of_its_epoch(committee):
    due(committee)
    plan = Destroy(committee, "key-1", 1).plan
    other = replace(plan, suite=next(str(each) for each in Suite if each != plan.suite))
    error = refused(Reason.CEREMONY, committee.nodes["ch-1"].ceremonies.propose, order(committee, other))
    assert error.message == "the ceremony plan names another policy or suite than the epoch has"


def test_an_old_plan_is_refused_before_its_key_is_looked_up(committee):
    """Otherwise the answer would call this custodian stale, and ask for a repair."""
    created_at = committee.clock.now - PLAN_LIFETIME - 1
    plan = committee.plan("key-2", 2, kind=CeremonyKind.ROTATE, certificate=DIGEST, created_at=created_at)
    error = refused(Reason.STALE, committee.nodes["ch-1"].ceremonies.propose, order(committee, plan))
    assert error.message == "the date of the ceremony plan is too far from this custodian's clock"


def test_a_holder_does_not_help_to_repair_an_epoch_whose_erasure_it_has_read(committee, monkeypatch):
    repair, changes = Rebuild(committee, "key-1", 1, "no-1"), committee.nodes["ch-1"].changes
    check_repair(committee, repair)
    erased, real = {epoch_topic("key-1", 1).tag: InForce(DIGEST, ERASED, 0, bytes)}, changes.at
    monkeypatch.setattr(changes, "at", lambda tag, size: erased.get(tag) or real(tag, size))
    error = refused(Reason.KEY_STATE, check_repair, committee, repair)
    assert error.message == "epoch 1 of key key-1 was destroyed"


def test_a_holder_that_is_cut_off_from_the_ledger_does_not_help_to_repair(committee):
    committee.clock.now += 2 * DAY
    repair = Rebuild(committee, "key-1", 1, "no-1")
    refused(Reason.LEDGER_UNWITNESSED, check_repair, committee, repair)
    vouch(committee)
    check_repair(committee, repair)


def test_a_custodian_that_is_cut_off_from_the_ledger_begins_no_further_step_of_a_rotation(committee):
    rotation, steps = Make.rotate(committee, "key-1"), committee.nodes["ch-1"].ceremonies._steps
    rotation.propose_one("ch-1")
    committee.clock.now += 2 * DAY

    def begin():
        at_once(steps._check_step(steps._context.row(rotation.id), CeremonyStep.SHARE, b""))

    assert isinstance(refused(Reason.LEDGER_UNWITNESSED, begin), UnavailableError)
    vouch(committee)
    begin()


def test_the_first_erasure_in_a_new_log_obeys_a_cancellation_that_the_log_has_lost(committee):
    due(committee)
    before, ceremony_id = list(committee.ledger.contents), "ab" * 16
    withhold_decisions(committee)
    cancel(committee, ceremony_id)
    continue_log(committee, committee.ledger.checkpoint().checkpoint, before)
    vouch(committee)
    approve(committee.nodes["ch-1"], "continuation")
    with pytest.raises(KeyquorumError, match="cancelled") as caught:
        Destroy(committee, "key-1", 1, ceremony_id=ceremony_id).propose_one("ch-1")
    assert caught.value.reason is Reason.STATE
    assert asked(committee.nodes["ch-1"], "destroy") == []


def test_a_release_whose_waiting_period_ended_in_an_earlier_log_is_not_applied_again(committee, monkeypatch):
    """It could undo a later registration."""
    applied, keep = [], DataNotices.keep_entered

    def recording(self, entered, *more):
        applied.append(entered.notice.change)
        keep(self, entered, *more)

    tell(committee, REGISTER, SLOTS)
    tell(committee, DEREGISTER, SLOTS)
    assert keeping(committee) == set()
    monkeypatch.setattr(DataNotices, "keep_entered", recording)
    continue_log(committee, committee.ledger.checkpoint().checkpoint, committee.ledger.contents)
    assert not vouch(committee)
    tell(committee, REGISTER, SLOTS)
    assert set(applied) == {REGISTER}
    assert keeping(committee) == set(committee.ids)
