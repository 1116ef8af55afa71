"""Tests rule 8 of "New rosters" (docs/spec/ledger.md) against an attacker that takes more keys after each decision.

This is part of promise G9. When a clause is removed, the search must find an attack. ``make explore`` has more chains.
"""

from __future__ import annotations

import pytest

from tests.explore.cases_of_rosters import FIVE, THREE, WITNESSED
from tests.explore.rosters.adapter import Rules
from tests.explore.rosters.chains import first_roster
from tests.explore.rosters.moving import attacks

FIVE_WITNESSED = first_roster(3, 5, 1)
GROWN, RAISED = THREE.then("add, add + raise"), FIVE.then("raise, renew a")
RENEWED, REPLACED = WITNESSED.then("renew a"), FIVE.then("replace a")

CLAUSES = {
    "the whole rule": (GROWN, "needed |= absent", "pass"),
    "the old voters can decide": (REPLACED, "if old.trust.decides({*held, *absent}):", "if False:"),
    "absent custodians cosign the fork": (REPLACED, "{*held, *absent}", "held"),
    "replaced keys are stolen": (FIVE.then("remove a"), "{*stolen, *corrupt}", "set(corrupt)"),
    "the witnesses follow the fork": (RENEWED, "if absent & stolen and", "if False and"),
    "only the newest keys cosign": (RENEWED, "custodian.witness_key not in heard", "custodian.id not in cosigned"),
    "only the newest keys confirm": (
        RAISED,
        "declaration(earlier.change, custodian.identity)",
        "declaration(earlier.change, earlier.voters.roster.custodian(custodian.id).identity)",
    ),
    "a reader with new keys waits": (
        FIVE_WITNESSED.then("renew a + lower"),
        "observer in old.custodians - stolen",
        "True",
    ),
    "a later removal counts": (
        FIVE_WITNESSED.then("renew a, remove b"),
        "stolen |= voters.replaced_in(me.roster)",
        "pass",
    ),
    "earlier rosters count": (
        WITNESSED.then("add + add, remove a"),
        "_voters_still_counted_by(custodian, entry, old_voters, me, log)",
        "(old.voters for old in old_voters)",
    ),
    "a newcomer believes no single confirmation": (
        WITNESSED.then("add + add + add + raise"),
        "if me.id not in remaining_voters(voters, me, log))",
        "if False)",
    ),
    "the id is enough": (
        WITNESSED.then("add + add + raise, renew a"),
        "and custodian.id in earlier.voters.custodians",
        "and custodian.id in remaining_voters(earlier.voters, me, log)",
    ),
}
"""For each clause: a chain that needs it, its source, and the text that removes it."""

LONG = [
    THREE.then("add + add + raise, replace a, replace b"),
    WITNESSED.then("add + add + raise, replace a, replace b"),
    WITNESSED.then("add + add + raise, remove a, return a"),
    WITNESSED.then("renew a, renew b, renew c"),
    FIVE.then("raise, replace a, replace b"),
    WITNESSED.then("add + raise, add, add"),
]


def _cases():
    telling = dict.fromkeys(last for last, *_ in CLAUSES.values())
    twice = [first.then("replace a, replace b") for first in (THREE, WITNESSED, FIVE)]
    for last in (*telling, *twice):
        yield pytest.param(lambda last=last: [last], id=last.title)
    for last in LONG:
        yield pytest.param(lambda last=last: [last], id=last.title, marks=pytest.mark.release_check)
    for first in (THREE, WITNESSED, FIVE, FIVE_WITNESSED):
        yield pytest.param(lambda first=first: first.chains(1), id=f"{first.title}, one step")
        yield pytest.param(first.double_steps, id=f"{first.title}, two steps at once", marks=pytest.mark.release_check)
        for link in first.chains(1, ["continue"]):
            if link is not first:
                yield pytest.param(
                    lambda link=link: link.chains(1), id=f"{link.title}, and one more", marks=pytest.mark.release_check
                )


@pytest.mark.slow
@pytest.mark.parametrize("chains", list(_cases()))
def test_no_custodian_of_a_decided_roster_stays_in_a_fork(chains):
    rules = Rules(waits_for_absent=True)
    for last in chains():
        if last.log == 0 and (found := next(attacks(rules, last), None)):
            pytest.fail(found)


@pytest.mark.parametrize("clause", CLAUSES)
def test_without_a_clause_the_search_finds_an_attack(clause):
    last, source, replacement = CLAUSES[clause]
    found = next(attacks(Rules(waits_for_absent=True, edit=(source, replacement)), last), None)
    assert found, "name a chain that needs this clause, or delete the clause"
    print(found)
