"""Kept revocations, with "2 of 3" and "3 of 5"."""

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.restores.revocations import answer, in_force, world
from tests.support.restores.skipped_documents import X, Y, revoke
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import continue_log, next_roster, vouch

__all__ = ["world"]
pytestmark = pytest.mark.slow


def lose(world, content):
    before = list(world.committee.ledger.contents)
    world.miss_decisions()
    enter(world.committee, content)
    assert in_force(world, content)
    world.continues(*before)


@pytest.mark.sampled(1)
def test_it_outlasts_a_new_roster_and_another_continuation(world):
    lose(world, revoke(world, None, world.thief))
    enter(world.committee, revoke(world, None, Y))
    next_roster(world.committee)
    assert answer(world) is Reason.REVOKED
    world.continues()
    assert answer(world) is Reason.REVOKED


@pytest.mark.sampled(1)
def test_it_outlasts_a_lost_repetition_and_lift(world):
    lose(world, revoke(world, None, world.thief))
    before = list(world.committee.ledger.contents)
    world.miss_decisions()
    enter(world.committee, again := revoke(world, None, world.thief), revoke(world, again, world.thief, lift=True))
    assert answer(world) is Reason.REVOKED
    world.continues(*before)
    assert answer(world) is Reason.REVOKED


@pytest.mark.sampled(1)
def test_a_lift_that_a_kept_list_blocks_is_not_in_force(world):
    enter(world.committee, base := revoke(world, None, world.thief))
    lose(world, revoke(world, base, X))
    enter(world.committee, lift := revoke(world, base, world.thief, lift=True))
    assert not in_force(world, lift)
    enter(world.committee, last := revoke(world, lift, X))
    assert answer(world) == "ok"
    assert in_force(world, last)


@pytest.mark.sampled(1)
def test_nothing_is_in_force_in_a_log_that_is_not_approved(world):
    c, before = world.committee, list(world.committee.ledger.contents)
    world.miss_decisions()
    enter(c, revoke(world, None, X))
    continue_log(c, c.ledger.checkpoint().checkpoint, before)
    c.ledger.enter(new := revoke(world, None, world.thief))
    assert vouch(c)
    assert not in_force(world, new)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("repeated", [False, True])
def test_it_outlasts_a_lift_that_was_signed_before_it(world, repeated):
    c, first = world.committee, revoke(world, None, world.thief)
    withheld = revoke(world, first, world.thief, lift=True)
    if repeated:
        enter(c, first)
    world.passes(2000)
    lose(world, revoke(world, first if repeated else None, world.thief, again=True))
    enter(c, first, withheld)
    assert world.node.changes.index_of(peek_bulletin(withheld).digest) is not None
    assert answer(world) is Reason.REVOKED
    enter(c, other := revoke(world, withheld, Y))
    assert answer(world) is Reason.REVOKED
    enter(c, again := revoke(world, other, world.thief), revoke(world, again, world.thief, lift=True))
    assert answer(world) == "ok"


@pytest.mark.sampled(1)
def test_it_outlasts_an_earlier_lift_whose_clock_was_a_minute_ahead(world):
    c = world.committee
    enter(c, first := revoke(world, None, world.thief))
    c.clock.now += 60
    withheld = revoke(world, first, world.thief, lift=True)
    c.clock.now -= 60
    before = list(c.ledger.contents)
    world.miss_decisions()
    enter(c, again := revoke(world, first, world.thief, again=True))
    assert in_force(world, again)
    c.clock.now += 600
    world.continues(*before)
    enter(c, withheld)
    assert answer(world) is Reason.REVOKED
    enter(c, other := revoke(world, withheld, Y))
    assert answer(world) is Reason.REVOKED, "an unrelated revocation has ended it"
    enter(c, last := revoke(world, other, world.thief), revoke(world, last, world.thief, lift=True))
    assert answer(world) == "ok"
