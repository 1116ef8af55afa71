"""Tests that grants and services stay ended, whatever previous owners, new owners and members of teams sign.

When a defence is removed, the search must find a fault. ``make explore`` tries more and longer stories.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing

import pytest

from tests.explore.cases_of_owners import DEFENCES
from tests.explore.epochs.defences import Defence
from tests.explore.owners import names
from tests.explore.owners.cluster import stand_in
from tests.explore.owners.search import KINDS, Broken, Story, search

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _stand_ins(monkeypatch):
    stand_in(monkeypatch)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_no_story_breaks_a_promise(kind):
    assert search(kind, range(30))["inherited rights ended"]


@pytest.mark.sampled(3)
@pytest.mark.release_check
@pytest.mark.parametrize("first", range(0, 1000, 100))
@pytest.mark.parametrize("kind", KINDS)
def test_no_longer_story_breaks_a_promise(kind, first):
    search(kind, range(first, first + 100), length=30)


async def test_an_heir_creates_a_service_before_it_updates_a_disputed_one():
    # The name passes to bob, who creates the service, and then to carol. She revokes it only under her own identity.
    inherited = [("transfer", 13), ("create", 0), ("transfer", 19), ("withdraw", 4)]
    # A second chain reaches carol. Her client cannot tell which chain came first.
    disputed = [("transfer", 7), ("update", 1)]
    await (story := Story(Counter())).play([*inherited, *disputed])
    assert "fails: you have no service" in story.told[-1]
    assert [each.counts for each in story.rights] == [True]

    await (story := Story(Counter())).play([*inherited, *disputed, ("create", 2), ("update", 3)])
    assert [each.counts for each in story.rights] == [False, False, True]

    # With one chain, the update works at once.
    await (story := Story(Counter())).play([*inherited, ("update", 3)])
    assert not story.can_dispute("bob")
    assert [each.counts for each in story.rights] == [False, True]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("succession", "sealer"), [("a new key", "giver"), ("another owner", "giver"), ("another owner", "bob")]
)
async def test_no_withheld_push_gets_the_name_after_an_heirs_next_command(succession, sealer):
    beginning = ("succeed",), ("push", (sealer, 1), 0)
    assert [each async for each in names.faults(succession, 2, beginning)] == []


@pytest.mark.parametrize("heirs", [1, 2])
async def test_an_heirs_removal_spares_what_release_0_2_has_pushed_for_another_owner(heirs):
    story = names.Story(names.SUCCESSIONS["two heirs"])
    story.cluster.upgraded = True
    with closing(story.cluster.at.disk):
        for _ in range(heirs):
            await story.succeed()
        assert await story.succeeds("remove", ("giver", 1), by_name=True)
        assert story.value("bob", "bob") is None


@pytest.mark.quick
async def test_an_heirs_push_takes_the_name_from_what_release_0_2_has_pushed_for_the_giver():
    story = names.Story(names.SUCCESSIONS["another owner"])
    story.cluster.upgraded = True
    with closing(story.cluster.at.disk):
        await story.succeed()
        await story.push(("bob", 1), None)
        assert await story.meanings() == {("bob", 1)}


@pytest.mark.sampled(3)
@pytest.mark.release_check
@pytest.mark.parametrize("succession", names.SUCCESSIONS)
async def test_no_short_story_gives_a_name_a_wrong_meaning(succession):
    assert [each async for each in names.faults(succession, 4)] == []


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", DEFENCES)
def test_without_a_defence_the_search_finds_a_fault(monkeypatch, name):
    first, *edit = DEFENCES[name]
    defence = Defence(*edit)
    kind = "grants" if "grant" in defence.story else "services"
    with monkeypatch.context() as patch:
        defence.remove(patch)
        with pytest.raises(Broken) as found:
            search(kind, range(first, first + 1500), defence.story, shorten=False)
    print(name, found.value)
    search(kind, [found.value.seed], defence.story)
