"""After a roster change, an earlier quorum rule accepts new work for a week, unless a custodian has left."""

from types import SimpleNamespace

import pytest

from keyquorum_core.operators.previous_rules import previous_rules
from keyquorum_core.quorum import Custodian, Quorum

WEEK = 7 * 86400


def chain(*rosters):
    """Each roster is its custodians, its threshold and its date. A capital letter is a custodian with new keys."""
    made = {}
    for version, (names, at_least, issued_at) in enumerate(rosters, 1):
        rule = Quorum({"at_least": at_least}, [Custodian(name.lower(), "CH") for name in names])
        made[str(version)] = SimpleNamespace(
            digest=str(version),
            previous=str(version - 1) if version > 1 else "",
            cluster_id="id",
            issued_at=issued_at,
            custodians=[SimpleNamespace(id=name.lower(), identity=name) for name in names],
            quorum_of=lambda rule=rule: rule,
        )
    return made


def accepted(rosters, now):
    """The digest of each roster whose rule counts, with the time at which that ends."""
    rules = previous_rules(rosters[max(rosters)], rosters.get, now)
    return {rule.roster.digest: rule.until for rule in rules.values()}


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([("abcde", 3, 100)], {"1": 100 + WEEK}),
        ([("abc", 3, 100)], {"1": 100 + WEEK}),
        ([("abc", 2, 100)], {}),
        ([("abd", 2, 100)], {}),
        ([("abCde", 3, 100)], {}),
        ([("abd", 2, 100), ("abcde", 3, 200)], {"2": 200 + WEEK}),
        ([("abcd", 3, 100), ("abce", 3, 200)], {"1": 100 + WEEK}),
        ([("abc", 2, 100), ("abcd", 3, 200)], {"2": 200 + WEEK}),
        ([("abcd", 3, 100), ("abcd", 3, 200)], {"1": 100 + WEEK}),
    ],
)
def test_a_rule_counts_while_all_its_custodians_stay(later, expected):
    assert accepted(chain(("abc", 2, 0), *later), 300) == expected


def test_a_rule_expires_after_a_week_and_no_later_roster_extends_it():
    rosters = chain(("abc", 2, 0), ("abcd", 3, 100), ("abcd", 3, WEEK))
    assert accepted(rosters, 99 + WEEK) == {"1": 100 + WEEK}
    assert accepted(rosters, 100 + WEEK) == {}


@pytest.mark.parametrize("fault", [{"digest": "invented"}, {"cluster_id": ""}, None])
def test_a_missing_invented_or_legacy_roster_gives_no_rule(fault):
    rosters = chain(("abc", 2, 0), ("abcd", 3, 100))
    if fault is None:
        del rosters["1"]
    else:
        vars(rosters["1"]).update(fault)
    assert accepted(rosters, 300) == {}
