"""Tests that nobody can hide, invent or bring back an epoch, under the real code of custodians and client.

This is part of promises G5 and G9. When a defence is removed, the search must find an attack. ``make explore`` has
longer stories.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.explore.epochs.client import Memory
from tests.explore.epochs.cluster import Cluster, sign_cheaply
from tests.explore.epochs.custodian import Custodians
from tests.explore.epochs.defences import DEFENCES
from tests.explore.epochs.search import GOES_BACK, LIMITS, LOST, NOT_IMPORTED, SPLIT, Broken, Search

pytestmark = pytest.mark.slow

THREE, FIVE = "2 of 3", "3 of 5"
OLDER, LOSS = "rotate|rotate-0.1", "reset|restore|new"
QUICK = [
    (THREE, "upgrade create-some rotate"),
    (THREE, "upgrade create-some destroy"),
    (THREE, "create destroy upgrade import"),
    (THREE, "create upgrade import new"),
    (THREE, "create rotate upgrade import reset"),
    (FIVE, "create upgrade new rotate"),
]
DEEP = [
    (THREE, "create-some upgrade *"),
    (THREE, "create upgrade import * *"),
    (THREE, f"create {OLDER} upgrade import *"),
    (THREE, f"create rotate upgrade {LOSS} import"),
    (THREE, "create rotate destroy upgrade import"),
    (THREE, "create rotate-0.1 rotate-0.1 upgrade"),
    (THREE, "create-some fresh upgrade import"),
    (THREE, "create rotate backup destroy upgrade reset|restore"),
    (FIVE, "create upgrade *"),
    (FIVE, f"create upgrade import rotate {LOSS}|destroy|repair"),
    (FIVE, "upgrade create-some rotate"),
    (FIVE, "create upgrade import rotate"),
    (FIVE, "create rotate-0.1 upgrade import"),
    (FIVE, "create rotate upgrade rotate"),
]
NEEDED = {
    LOST: (THREE, "create rotate upgrade import"),
    GOES_BACK: (FIVE, "create rotate upgrade rotate"),
    NOT_IMPORTED: (THREE, "create rotate upgrade"),
    SPLIT: (THREE, "create rotate destroy upgrade import"),
}
"""For each exception, a story that needs it."""


@pytest.fixture(scope="module")
def unchanged():
    """For each rule, a search that remembers what the product's code does."""
    with pytest.MonkeyPatch.context() as patch:
        sign_cheaply(patch)
        found = {}
        for cluster in (Cluster(2, 3), Cluster(3, 5)):
            found[cluster.title] = Search(cluster, Custodians(cluster), Memory())
        yield found


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("rule", "story"), [*QUICK, *(pytest.param(*each, marks=pytest.mark.release_check) for each in DEEP)]
)
def test_no_story_breaks_a_promise(unchanged, rule, story):
    print(unchanged[rule].run(story), "states")


@pytest.mark.quick
@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", DEFENCES)
def test_without_a_defence_the_search_finds_an_attack(unchanged, monkeypatch, name):
    defence = DEFENCES[name]
    search = defence.search(unchanged[defence.rule])
    defence.remove(monkeypatch)
    with pytest.raises(Broken) as found:
        search.run(defence.story)
    print(found.value)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("limit", LIMITS)
def test_each_exception_is_needed_and_is_a_stated_limit(unchanged, limit):
    assert f"- **{limit}" in (Path(__file__).parents[2] / "docs/guides/operator/upgrade-limits.md").read_text()
    rule, story = NEEDED[limit]
    known = unchanged[rule]
    with pytest.raises(Broken, match=limit):
        Search(known.cluster, known.custodians, known.memory, set(LIMITS) - {limit}).run(story)
