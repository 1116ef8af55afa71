"""Tests that no chain of rosters gives two histories or a dead end, under the custodians' real rules for deciding.

This is part of promise G9. When a check is removed, the search must find an attack. ``make explore`` has longer chains.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

import pytest

from tests.explore.cases_of_rosters import FIVE, THREE, WITNESSED
from tests.explore.rosters.adapter import Memory, Rules, Shown, checks, ledger_entry_of
from tests.explore.rosters.chains import Link, first_roster
from tests.explore.rosters.forks import Attack, Harm, attacks
from tests.explore.rosters.recovery import has_missed_its_voters, stuck, with_newest

pytestmark = pytest.mark.slow

OLDER_THREE, OLDER_WITNESSED = first_roster(2, 3, by_ledger=False), first_roster(2, 3, 1, by_ledger=False)
OLDER_FIVE = first_roster(3, 5, by_ledger=False)
FIRST = [THREE, WITNESSED, FIVE, first_roster(3, 5, 1), first_roster(2, 3, 3), OLDER_THREE, OLDER_WITNESSED, OLDER_FIVE]
MINOR = ("operators", "raise", "lower", "renew")
"""The longest chains have none of these steps."""

TELLING = [
    THREE.then("replace a"),
    WITNESSED.then("continue"),
    THREE.then("replace a + replace b"),
    WITNESSED.then("continue + replace a"),
    THREE.then("replace a, replace b"),
    THREE.then("restore a, replace b"),
    THREE.then("renew a, replace b"),
    WITNESSED.then("remove a, return a"),
    WITNESSED.then("replace a, replace b"),
    WITNESSED.then("continue, remove a"),
    WITNESSED.then("replace a, remove w1"),
    OLDER_THREE.then("replace a + replace b"),
    OLDER_THREE.then("replace a, replace b"),
    OLDER_FIVE.then("witness, add"),
    FIVE.then("remove a, remove b"),
    FIVE.then("replace a, add"),
    THREE.then("add, replace a, add"),
    WITNESSED.then("replace a, remove a', return a"),
    WITNESSED.then("continue, replace a, restore a'"),
]
"""Chains in which a check is needed. A new check gets its chain here."""

OTHER_CHECKS = {
    "new_log.accepted": "a test below; the search lets admins approve every continuation",
    "only_adds": "a test below; a late custodian has the same history as the others, but a replaced roster",
    "voters.roster.log_key": "a test below; witnesses would decide changes in a log that has ended",
    "voters.roster.version": "a test below; a removed custodian would decide further rosters",
    "_know_every_commit": "a reset disk keeps its keys: ASK_CUSTODIANS and ASK_WITNESSES in test_ledger_model.py",
    "not served_before": "a newcomer with an old roster would skip that: test_first_rosters_of_an_upgrade.py",
    "installed.trust.decides": "a roster that only its predecessor's voters have cosigned would count as decided",
    "trust.decides(change.remaining)": "keeps what witnesses decided with a custodian that has stopped since",
    "how_to_deceive": "an attacker that later gets a quorum of an earlier roster: test_moving_attacker.py",
    "committed.log_key": "a newcomer would not need every custodian for a continuation",
}
"""The checks without which this search finds no attack, each with what it guards against."""


@pytest.fixture(scope="module")
def rules():
    return Rules()


def first_attack(rules: Rules, chains: Iterable[Link]) -> Attack | None:
    return next((found for last in chains for harm in Harm for found in attacks(rules, last, harm)), None)


def _cases():
    yield pytest.param(lambda: TELLING, id="telling chains")
    for first in FIRST:
        slow = [] if first in (THREE, WITNESSED) else [pytest.mark.release_check]
        yield pytest.param(lambda first=first: first.chains(1), id=f"{first.title}, one step")
        yield pytest.param(first.double_steps, id=f"{first.title}, two steps at once", marks=slow)
        yield pytest.param(lambda first=first: first.chains(2), id=f"{first.title}, two steps", marks=slow)
    for first in (THREE, WITNESSED):
        for step in first.steps():
            if step.split()[0] not in MINOR:
                link = first.then(step)
                yield pytest.param(
                    lambda link=link: link.chains(2, MINOR),
                    id=f"{link.title}, and two more steps",
                    marks=pytest.mark.release_check,
                )


@pytest.mark.sampled(1)
@pytest.mark.parametrize("chains", list(_cases()))
def test_no_chain_of_rosters_gives_two_histories(rules, chains):
    if found := first_attack(rules, chains()):
        pytest.fail(str(found))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("check", [each for each in checks() if not any(part in each for part in OTHER_CHECKS)])
def test_without_a_check_the_search_finds_an_attack(check):
    found = first_attack(Rules(without=check), TELLING)
    assert found, "add a chain that needs this check, or delete the check"
    print(found)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("part", OTHER_CHECKS)
def test_each_other_check_exists(part):
    assert sum(part in each for each in checks()) == 1


@pytest.mark.sampled(3)
@pytest.mark.parametrize("first", FIRST, ids=lambda first: first.title)
def test_every_custodian_serves_again_whatever_it_remembers(first):
    """After a fork, the further roster is a continuation. Without one, only the stated limit needs it."""
    rules = Rules(waits_for_absent=True)
    length = 2 if first in (THREE, WITNESSED) or "KEYQUORUM_RELEASE_CHECK" in os.environ else 1
    for last in first.chains(length):
        assert not [str(each) for each in stuck(rules, last, "continue")]
        if last.by_ledger:
            assert not [str(each) for each in stuck(rules, last) if not has_missed_its_voters(each)]


def serving_late(rules, first):
    """The chains at whose end a custodian with the first roster serves, although custodians or their keys differ."""
    for last in first.chains(2):
        if last.log == first.log and last.roster.custodians != first.roster.custodians:
            sizes = tuple((each, ledger_entry_of(last) + 2) for each in last.everyone)
            shown = Shown(last, sizes, fresh=-1, stopped=-1)
            if any(rules.run(me, Memory(first, decided=2), shown).serves for me in first.custodians):
                yield last.title


@pytest.mark.parametrize("first", [THREE, WITNESSED, FIVE], ids=lambda first: first.title)
def test_no_custodian_goes_on_serving_under_a_replaced_committee(rules, first):
    (check,) = (each for each in checks() if "only_adds" in each)
    assert not list(serving_late(rules, first))
    assert any(serving_late(Rules(without=check), first))


@pytest.mark.parametrize(
    ("part", "steps"), [("voters.roster.log_key", "continue"), ("voters.roster.version", "remove a, operators")]
)
def test_a_custodian_decides_nothing_after_its_log_or_its_vote_has_ended(rules, part, steps):
    (check,) = (each for each in checks() if part in each)
    last = WITNESSED.then(steps)
    shown = Shown(last, tuple((each, ledger_entry_of(last) + 2) for each in last.everyone), fresh=-1, stopped=0)
    view = WITNESSED.custodians[0], Memory(WITNESSED, decided=2), shown
    assert rules.run(*view).decided == ledger_entry_of(last.chain[1]) + 1 < Rules(without=check).run(*view).decided


def test_a_custodian_that_has_missed_all_voters_of_a_roster_needs_a_further_one(rules):
    """A limit of the design."""
    found = list(stuck(rules, WITNESSED.then("replace a, replace w1")))
    assert found
    assert all(map(has_missed_its_voters, found))


def test_a_disk_from_before_a_continuation_serves_the_old_log_while_a_witness_cosigns_it(rules):
    """A limit of the design: the threat model counts a custodian with an older disk as corrupt."""
    assert any(attacks(rules, WITNESSED.then("continue"), Harm.LASTING, old_disk=True))


def test_no_cosignature_makes_up_for_a_refused_continuation_or_an_unread_leaf(rules):
    last = WITNESSED.then("continue")
    me, memory = last.custodians[0], Memory(WITNESSED, decided=2)
    assert with_newest(rules, last, me, memory).serves
    assert not with_newest(rules, last, me, memory, unread=1).serves
    assert not with_newest(rules, last, me, memory, accepted=False).decided
    assert with_newest(Rules(without="not self._new_log.accepted"), last, me, memory, accepted=False).decided
