"""Promise: a coordinator alone cannot have an epoch made twice, or lock a key by abandoning its ceremonies."""

from __future__ import annotations

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy, renumbered
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.ceremonies import Destroy, Make, derived, refused
from tests.support.keys.epochs import epochs
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow

HOURLY = KeyPolicy(rotate_after_seconds=3600, retain_seconds=600)


def rotation(committee, **changes):
    return Make.rotate(committee, "key-1", ordered_by=OrderedBy.POLICY, **changes)


def next_one(committee, refusal, make):
    plan = renumbered(make.plan, refusal)
    assert plan is not None
    return Make(committee, plan)


@pytest.mark.parametrize("size", [3, 5])
def test_each_custodian_signs_one_certificate_for_an_epoch_number(tmp_path, size):
    """The coordinator collects a complete certificate, cancels, and orders the same epoch again for each custodian."""
    with open_committee(tmp_path, size, HOURLY) as (committee, clock):
        clock.now += 3600
        first = rotation(committee).confirm()
        first.cancel()
        again = rotation(committee)
        for name in committee.ids:
            refusal = refused(Reason.EXISTS, again.propose_one, name)
            assert refusal.details["next_epoch"] == "3"
        next_one(committee, refusal, again).activate()
        committee.commit(first.certificate)
        assert [epochs(committee, name) for name in committee.ids] == [[(1, "retired"), (3, "active")]] * size
        # The key stays usable: it rotates from the newest epoch, and old epochs are removed when they are due.
        clock.now += 3600
        Make.rotate(committee, "key-1", ordered_by=OrderedBy.POLICY).activate()
        clock.now += 600
        Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).erase()


def test_a_ceremony_given_up_in_the_middle_does_not_cost_its_number(tmp_path):
    with open_committee(tmp_path, 3, HOURLY) as (committee, clock):
        clock.now += 3600
        for steps in (Make.propose, Make.share, Make.deliver):
            make = rotation(committee)
            steps(make)
            make.cancel()
        assert rotation(committee).activate()
        assert derived(committee, 2)


def test_one_custodian_that_signs_twice_does_not_help_the_coordinator(tmp_path):
    """ "3 of 5": ch-2 forgets what it signed. Two certificates would need two deciding sets without an honest custodian
    in common."""
    with open_committee(tmp_path, 5, HOURLY) as (committee, clock):
        clock.now += 3600
        one = rotation(committee, present=("ch-1", "ch-2", "is-1", "jp-1")).confirm()
        liar = committee.nodes["ch-2"].keystore
        with liar.transaction():
            liar.change("DELETE FROM signed_epochs WHERE epoch = 2")
            liar.change("UPDATE ceremonies SET state = 'cancelled', cancelled_from = 'confirmed'")
        others = set(committee.ids) - {"ch-2"}
        for left_out in sorted(others):
            present = tuple(name for name in committee.ids if name != left_out)
            two = rotation(committee, present=present)
            refusals = []
            for name in present:
                try:
                    two.propose_one(name)
                except KeyquorumError as error:
                    refusals.append((name, error.reason))
            assert Reason.EXISTS in {reason for _, reason in refusals}
            assert len(refusals) >= 2
            two.cancel()
        one.activate()


@pytest.mark.quick
def test_numbers_are_skipped_by_a_few_only(tmp_path):
    with open_committee(tmp_path, 3, HOURLY) as (committee, clock):
        clock.now += 3600
        before = committee.nodes["ch-1"].epochs.active("key-1", 1).certificate_digest
        for number, allowed in ((252, False), (2**53 - 1, False), (251, True)):
            plan = committee.plan(
                "key-1", number, kind="rotate", certificate=before, policy=HOURLY, ordered_by=OrderedBy.POLICY
            )
            make = Make(committee, plan)
            if allowed:
                make.propose()
            else:
                refused(Reason.CEREMONY, make.propose_one, "ch-1")
