"""An heir keeps an inherited name until its removal, or its own transfer, is decided."""

from dataclasses import replace

import pytest

from tests.support.boards.by_hand import fresh
from tests.support.rights.removals import owners
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import PERIOD

__all__ = ["owners"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("removal", ["undecided", "lost", "decided"])
def test_only_a_decided_removal_of_an_heir_frees_the_inherited_name(owners, removal):
    owners.joins(dora := fresh(owners))
    owners.transfer(heir=dora)
    owners.announce(fresh(owners), by_operators=True)
    owners.passes(PERIOD)
    assert owners.offers() == []
    if removal != "decided":
        owners.miss_decisions()
    owners.lists()
    if removal == "lost":
        owners.continues(*list(owners.committee.ledger.contents)[:-1])
    owners.deliver()
    assert owners.offers() == []
    owners.passes(PERIOD)
    enter(owners.committee, *(words := owners.offers()))
    gets_key = owners.asks(replace(owners.bob, name="hospital"), key_id="key-2") == "ok"
    assert (len(words), gets_key) == ((3, True) if removal == "decided" else (0, False))


@pytest.mark.quick
def test_the_undecided_end_of_a_transfer_frees_no_name(owners):
    owners.announce(heir=owners.admit("carol"))
    owners.announce(fresh(owners), by_operators=True)
    owners.passes(PERIOD)
    words = owners.offers()
    assert len(words) == 3
    owners.miss_decisions()
    enter(owners.committee, *words)
    owners.passes(PERIOD)
    assert len(owners.offers()) == 0


@pytest.mark.sampled(1)
@pytest.mark.parametrize("removal", ["none", "undecided"])
def test_an_undecided_removal_lets_no_identity_retire_under_a_false_name(owners, removal):
    owners.joins(dora := fresh(owners))
    owners.announce(dora, by_operators=True, name="erin")
    if removal == "undecided":
        owners.miss_decisions()
        owners.lists()
    owners.deliver()
    assert owners.offers() == []
    owners.passes(PERIOD)
    assert len(owners.offers()) == 0
