"""Late plans, kept transfers and former heirs give an epoch no second holder, and take it from no one."""

import pytest

from keyquorum_core.errors import Reason
from tests.support.boards.by_hand import by_hand, fresh
from tests.support.ceremonies import Make, Rebuild
from tests.support.custodian import THREE
from tests.support.keys.one_holder import everywhere, finish, scene
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import PERIOD

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def test_a_former_heir_gets_no_epoch_that_an_added_owner_has_had_since(scene):
    scene.joins(first := fresh(scene))
    scene.transfer(first, name="dora")
    scene.generate("key-3")
    scene.lists()
    scene.deliver()
    scene.remove("bob")
    scene.transfer(fresh(scene), fresh(scene), name="dora", by_operators=True)
    scene.joins(dora := by_hand(scene))
    assert everywhere(scene, dora) == {"ok"}
    scene.joins(scene.bob)
    assert everywhere(scene, scene.bob) == {Reason.POLICY}


def test_a_delayed_plan_gives_a_former_owner_no_epoch(scene):
    old, plan = by_hand(scene), scene.committee.plan("key-3")
    scene.remove("dora")
    scene.joins(fresh(scene))
    finish(scene, Make(scene.committee, plan))
    scene.joins(old)
    assert (everywhere(scene, old), everywhere(scene, old, "key-1")) == ({Reason.POLICY}, {"ok"})


@pytest.mark.parametrize("scene", [((*THREE, ("se-1", "SE"), ("sg-1", "SG")), 3)], indirect=True)
def test_a_plan_that_is_dated_ahead_escapes_no_record(scene):
    committee = scene.committee
    scene.joins(stranger := fresh(scene))
    dora = by_hand(scene)
    scene.generate("key-3")
    ahead = int(committee.clock()) + 290
    finish(scene, Make.rotate(committee, "key-3", present=list(committee.ids)[1:], created_at=ahead))
    Rebuild(committee, "key-3", 2, "ch-1").restore()
    scene.joins(dora)
    assert everywhere(scene, dora, epoch=2) == {"ok"}
    scene.joins(stranger)
    assert everywhere(scene, stranger, epoch=2) == {Reason.POLICY}


def test_a_recovery_takes_no_epoch_from_the_first_listed_owner(scene):
    scene.announce(fresh(scene), dora := fresh(scene), name="dora", by_operators=True)
    scene.joins(dora)
    scene.passes(PERIOD)
    enter(scene.committee, *scene.offers())
    assert (len(scene.node.control.earlier("dora")), everywhere(scene, dora, "key-1")) == (1, {"ok"})


@pytest.mark.sampled(1)
@pytest.mark.parametrize("by_operators", [False, True])
@pytest.mark.parametrize("kept_comes_first", [False, True])
def test_a_kept_transfer_does_not_undo_a_later_one(scene, by_operators, kept_comes_first):
    scene.joins(old := fresh(scene))
    scene.announce(old, fresh(scene), name="dora", by_operators=by_operators)
    scene.passes(PERIOD)
    kept = scene.offers()
    scene.joins(new := fresh(scene))
    scene.generate("key-3")
    scene.announce(new, name="dora")
    scene.passes(PERIOD)
    words = [each for each in scene.offers() if each not in kept]
    enter(scene.committee, *(kept + words if kept_comes_first else words + kept))
    assert everywhere(scene, scene.bob) == {"ok"}


def test_a_kept_transfer_takes_no_epoch_from_the_first_listed_owner(scene):
    scene.announce(by_hand(scene), heir := fresh(scene), name="dora")
    scene.passes(PERIOD)
    kept = scene.offers()
    scene.remove("dora")
    scene.generate("key-3")
    scene.joins(dora := fresh(scene))
    enter(scene.committee, *kept)
    assert everywhere(scene, dora) == {"ok"}
    scene.joins(heir)
    assert everywhere(scene, heir) == {Reason.POLICY}
