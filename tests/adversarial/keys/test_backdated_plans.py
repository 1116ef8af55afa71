"""One operator chooses the date in a rotation's plan, up to eight days back."""

import pytest

from keyquorum import Reason
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from tests.support import policies
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import found_committee
from tests.support.bed.operator_changes import commit_policy
from tests.support.boards.by_hand import by_hand, fresh
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.keys.one_holder import everywhere, finish, scene

__all__ = ["scene"]
pytestmark = pytest.mark.slow

DAY = 86400


@pytest.mark.sampled(1)
@pytest.mark.parametrize("days_back", [0, 7])
def test_a_backdated_plan_does_not_make_an_epoch_old_enough_to_erase(tmp_path, days_back):
    rule = (
        '@id("young") forbid (principal, action == Action::"destroy", resource) when { resource.age_seconds < 604800 };'
    )
    committee = found_committee(tmp_path, clock=Clock())
    try:
        committee.open_all()
        commit_policy(committee, policies.ALLOW_ALL + rule)
        committee.generate(policy=KeyPolicy(retain_seconds=600))
        Make.rotate(committee, "key-1", created_at=START - days_back * DAY).activate()
        Make.rotate(committee, "key-1").activate()
        committee.clock.now += 601
        refused(Reason.POLICY, Destroy(committee, "key-1", 2, ordered_by=OrderedBy.POLICY).propose_one, "ch-1")
    finally:
        committee.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("days_back", [0, 1])
def test_a_backdated_rotation_gives_a_former_owner_no_epoch(scene, days_back):
    old = by_hand(scene)
    scene.remove("dora")
    scene.joins(fresh(scene))
    scene.passes(600)
    scene.generate("key-3")
    finish(scene, Make.rotate(scene.committee, "key-3", created_at=int(scene.committee.clock()) - days_back * DAY))
    scene.joins(old)
    assert everywhere(scene, old, epoch=2) == {Reason.POLICY}


def test_a_backdated_rotation_locks_a_new_owner_out_only_until_the_next_one(scene):
    """This shows a stated limit."""
    by_hand(scene)
    scene.remove("dora")
    scene.joins(new := fresh(scene))
    scene.passes(600)
    scene.generate("key-3")
    finish(scene, Make.rotate(scene.committee, "key-3", created_at=int(scene.committee.clock()) - DAY))
    assert everywhere(scene, new, epoch=2) == {Reason.POLICY}
    finish(scene, Make.rotate(scene.committee, "key-3"))
    assert everywhere(scene, new, epoch=3) == {"ok"}
