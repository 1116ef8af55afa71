"""A revocation that a continuation has left out stays until a list takes it over."""

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.restores.skipped_documents import X, Y, revoke, world
from tests.support.scenes.changes import ask, enter

__all__ = ["world"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", [True, False])
def test_a_kept_revocation_outlasts_an_unrelated_one(world, first):
    c, thief = world.committee, world.hospital.identity.public.fingerprint
    base = revoke(world, None, X) if first else None
    if base:
        enter(c, base)
    before = list(c.ledger.contents)
    world.miss_decisions()
    enter(c, lost := revoke(world, base, thief))
    digest = peek_bulletin(lost).digest
    assert ask(c, changes=[digest]).confirmation(digest, restricts=True).outcome is ChangeOutcome.IN_FORCE
    world.continues(*before)
    assert world.asks(world.hospital) is Reason.REVOKED
    world.passes(5000)
    enter(c, other := revoke(world, base, Y))
    world.passes(0)
    assert world.asks(world.hospital) is Reason.REVOKED
    enter(c, again := revoke(world, other, thief))
    enter(c, revoke(world, again, thief, lift=True))
    world.passes(0)
    assert world.asks(world.hospital) == "ok"
