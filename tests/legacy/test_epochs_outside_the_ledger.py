"""Custodians whose epochs no ledger has committed accept no invented epoch, and stay in service."""

import dataclasses

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.migration.signed_notices import sign_notice
from keyquorum_core.operators.roster import RELEASE
from tests.support.bed.clock import Clock
from tests.support.ceremonies import Make, derived, refused
from tests.support.custodian import build_committee, new_roster
from tests.support.keys.epochs import (
    DAY,
    ROTATED,
    by_policy,
    epochs,
    invented,
    is_valid,
    plant,
)
from tests.support.legacy.committees import open_older_committee, open_upgraded_committee
from tests.support.logs.continuations import last
from tests.support.scenes.changes import enter, let_ledger_decide
from tests.support.scenes.transitions import continue_log, next_roster, serving, vouch

pytestmark = pytest.mark.slow


def test_with_an_older_roster_a_cancelled_consent_still_refuses_notices(tmp_path):
    with open_older_committee(tmp_path) as (committee, clock):
        Make.rotate(committee, "key-1").activate()
        clock.now += 31 * DAY
        committee.nodes["ch-1"].ceremonies.cancel(by_policy(committee).propose().id)
        late = DataNotice("demo", "key-1", 1, "alice", clock.now * 1000, REGISTER, ("ab" * 32,))
        keep = committee.nodes["ch-1"].data_notices.keep
        refused(Reason.KEY_STATE, keep, sign_notice(late, committee.owner.identity))
        clock.now += 9 * DAY
        assert keep(sign_notice(dataclasses.replace(late, number=clock.now * 1000), committee.owner.identity))


@pytest.mark.quick
@pytest.mark.parametrize("upgraded", [True, False])
def test_a_quorum_of_an_older_roster_cannot_plant_an_epoch(tmp_path, upgraded):
    """The rule has become "3 of 3", so is-1 and no-1 are no quorum any more."""
    with open_older_committee(tmp_path) as (committee, _):
        found, envelope, seeds = invented(committee, committee.roster, 2**53 - 1)
        committee.close()
        new_roster(committee, rule={"at_least": 3})
        if upgraded:
            let_ledger_decide(committee)
            enter(committee, envelope)
            assert not is_valid(committee, envelope)
        committee.open_all()
        assert "too few custodians vouch" in refused(Reason.CEREMONY, plant, committee, found, envelope, seeds).message
        assert epochs(committee) == [(1, "active")]


@pytest.mark.quick
def test_an_epoch_of_an_older_roster_is_not_repaired_after_a_rotation_in_the_ledger(tmp_path):
    with open_upgraded_committee(tmp_path) as committee:
        Make.rotate(committee, "key-1").activate()
        found, envelope, seeds = invented(committee, committee.first, 3)
        enter(committee, envelope)
        assert not is_valid(committee, envelope)
        refused(Reason.LEDGER_UNWITNESSED, plant, committee, found, envelope, seeds)
        assert epochs(committee) == ROTATED


def test_two_certificates_after_one_epoch_can_be_activated_in_any_order(tmp_path):
    """The coordinator collects a complete certificate, cancels, and orders the next number."""
    with open_older_committee(tmp_path) as (committee, _):
        first = Make.rotate(committee, "key-1").confirm()
        first.cancel()
        second = Make.rotate(committee, "key-1", epoch=3).confirm()
        second.cancel()
        for name, make in zip(committee.ids, (first, second, first), strict=True):
            make.activate_one(name)
        for make in (second, first):
            for name in committee.ids:
                make.activate_one(name)
        for name in committee.ids:
            assert epochs(committee, name) == [(1, "retired"), (2, "retired"), (3, "active")]
        assert derived(committee, 2) != derived(committee, 3)


def test_jobs_continue_in_an_upgrade_long_after_a_continuation(tmp_path):
    c = build_committee(tmp_path, clock=Clock())
    c.open_all()
    c.generate()
    c.ledger.fill(1)
    vouch(c)
    continue_log(c, last(c.ledger), [])
    c.clock.now += 5 * DAY
    vouch(c)
    assert serving(c) == set(c.ids)
    next_roster(c, oldest_release=RELEASE)
    vouch(c, c.ids[:2])
    assert serving(c, c.ids[:2]) == set(c.ids[:2])
    c.close()
