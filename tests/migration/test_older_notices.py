"""A registration from before the migration keeps its epoch, also when restores have lost it."""

import shutil
from contextlib import contextmanager, suppress

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.keys.epochs import DAY, by_policy
from tests.support.migration.committees import migrated
from tests.support.restores.custodians import offers
from tests.support.restores.older_notices import restore
from tests.support.scenes.changes import enter, show
from tests.support.scenes.transitions import approve, asked, next_roster, vouch

pytestmark = pytest.mark.slow


@contextmanager
def overdue(name, folder):
    """A migrated committee that has rotated the key 31 days ago. The key's retention time is seven days."""
    with migrated(name, folder) as committee:
        enter(committee, *offers(committee))
        enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
        committee.clock.now += 31 * DAY
        show(committee)
        yield committee


def states(committee):
    return {node.keystore.epoch("key-1", 1).state for node in committee.nodes.values()}


def states_after_the_schedule(committee):
    with suppress(KeyquorumError):
        enter(committee, by_policy(committee).propose().erasure)
    vouch(committee)
    return states(committee)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("name", "holders"), [("three-registered-at-one", 1), ("three-registered", 3)])
def test_a_registration_from_before_the_migration_outlasts_restores(tmp_path, name, holders):
    """With one holder, the quorum's second receipt was false, and the third custodian was not asked."""
    with overdue(name, tmp_path) as committee:
        assert refused(Reason.STATE, by_policy(committee).propose).actual == "1 file of alice"
        for holder in committee.ids[:holders]:
            restore(committee, holder)
        assert states_after_the_schedule(committee) == {"retired"}
        assert "may be lost" in refused(Reason.STATE, by_policy(committee).propose).message


def test_the_schedule_erases_an_older_epoch_that_no_one_needs(tmp_path):
    with overdue("three-rotated", tmp_path) as committee:
        assert states_after_the_schedule(committee) == {"destroyed"}


@pytest.mark.quick
def test_a_postponement_from_before_the_migration_holds_until_its_date(tmp_path):
    with overdue("three-postponed", tmp_path) as committee:
        assert "alice asks to keep the epoch" in refused(Reason.STATE, by_policy(committee).propose).actual
        committee.clock.now += 9 * DAY
        show(committee)
        assert states_after_the_schedule(committee) == {"destroyed"}


def test_operators_erase_an_epoch_whose_registrations_may_be_lost(tmp_path):
    with overdue("three-registered", tmp_path) as committee:
        restore(committee, "ch-1")
        destroy = Destroy(committee, "key-1", 1)
        refused(Reason.APPROVAL, destroy.propose_one, "no-1")
        (request,) = committee.nodes["no-1"].ceremonies.approvals.pending()
        assert "! still registered: 1 file of alice" in request.difference
        enter(committee, destroy.approve().propose().erasure)
        vouch(committee)
        assert states(committee) == {"destroyed"}


@pytest.mark.quick
def test_one_holder_keeps_an_epoch_although_a_replaced_custodian_consents(tmp_path):
    """Only the replaced ch-1 had the registration."""
    with overdue("three-registered-at-one", tmp_path) as committee:
        committee.close()
        shutil.rmtree(committee.directory("ch-1"))
        next_roster(committee, replace="ch-1")
        vouch(committee)
        for node in committee.nodes.values():
            if asked(node, "lost-custodian"):
                approve(node, "lost-custodian")
        vouch(committee)
        enter(committee, *offers(committee))
        erasure = by_policy(committee)
        erasure.propose_one("ch-1")
        assert "may be lost" in refused(Reason.STATE, erasure.propose_one, "is-1").message
