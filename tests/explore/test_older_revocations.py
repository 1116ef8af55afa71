"""Tests that what the operators revoked before the migration stays revoked, in every order of events.

``make explore`` has more losses.
"""

import pytest

from keyquorum_core.changes import operators_lists
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.migration.older_list import OlderList
from keyquorum_custodian.trust.bulletins import Bulletins
from tests.explore.older_revocations import WAITING, Search, broken, stand_in

pytestmark = pytest.mark.slow


def cases(quick, deep):
    return [*quick, *(pytest.param(each, marks=pytest.mark.release_check) for each in deep if each not in quick)]


def attack(search):
    return next((story for world, story in search.worlds() if broken(world)), None)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("cluster", cases([(2, 1, 2, 2)], [(2, 1, 2, 4), (3, 0, 2, 2), (3, 2, 3, 2)]), ids=str)
def test_no_order_of_events_brings_back_a_revoked_owner(monkeypatch, cluster):
    stand_in(monkeypatch)
    assert attack(Search(*cluster)) is None


@pytest.mark.parametrize("cluster", cases([(3, 0, 2, 1)], [(3, 0, 2, 2)]), ids=str)
def test_an_honest_coordinator_and_a_complete_list_return_everyone_to_service(monkeypatch, cluster):
    stand_in(monkeypatch)
    search = Search(*cluster)
    for world, story in search.worlds():
        if not world.upgraded:
            continue
        healed = search.healed(world)
        # Admins must install the list only if the custodians from before the upgrade are no quorum any more.
        if sum(each.custodian.served_before and each.custodian.mark is None for each in world.members) < search.needed:
            for at in range(len(world.members)):
                healed = healed.install(at)
        # A custodian waits for a list that another one's admin has installed.
        for at, member in enumerate(healed.members):
            if member.custodian.mark is WAITING:
                healed = search.healed(healed.install(at))
        assert all(each.custodian.serves for each in healed.members), story
        assert len(world.older) < 2 or not any(each.custodian.serves_alice for each in healed.members), story


DEFENCES = {
    "a new custodian waits": (OlderList, "require_known", lambda _: None),
    "a backup's list proves nothing": (Bulletins, "is_by_hand", Bulletins.is_own),
    "a return without testimonies proves nothing": (RestoreState, "unheard", ()),
    "a list keeps the entries of the one before it": (operators_lists, "check_follows", lambda *_: None),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("defence", DEFENCES)
def test_without_a_defence_the_search_finds_an_attack(monkeypatch, defence):
    stand_in(monkeypatch)
    monkeypatch.setattr(*DEFENCES[defence])
    assert attack(Search(2, 1, 2, 1)) is not None
