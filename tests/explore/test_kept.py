"""Tests what a custodian keeps after continuations that leave out or reorder changes of every kind.

When a defence is removed, the search must find a fault. ``make explore`` tries more and longer stories.
"""

from __future__ import annotations

import pytest

from keyquorum_custodian.ceremonies.destroy import DestroyParticipant
from keyquorum_custodian.ceremonies.ledger_effects import LedgerEffects
from keyquorum_custodian.transitions.retained_changes import RetainedChanges
from tests.explore.cases_of_forks import DEFENCES, ONCE, TWICE
from tests.explore.epochs.defences import Defence
from tests.explore.kept import notices
from tests.explore.kept.custodian import stand_in
from tests.explore.kept.families import FAMILIES
from tests.explore.kept.search import Broken, Search

pytestmark = pytest.mark.slow

DEEP = ["sign, sign, continue, sign|offer", "sign, continue, sign|offer, continue"]


@pytest.fixture(scope="module")
def families():
    with pytest.MonkeyPatch.context() as patch:
        stand_in(patch)
        yield {name: make() for name, make in FAMILIES.items()}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("family", FAMILIES)
def test_no_story_breaks_a_promise(families, family):
    search = Search(families[family])
    search.sample(ONCE, 20)
    search.sample(TWICE, 25)
    assert search.valid == set(families[family].acts)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("before", ["", "push, ", "a custodian's list, "])
def test_only_marks_outlast_a_push_of_the_older_digest(families, before):
    Search(families["unlisted_grants"]).run(f"{before}push another, continue, push")


@pytest.mark.sampled(3)
@pytest.mark.release_check
@pytest.mark.parametrize("family", FAMILIES)
def test_no_longer_story_breaks_a_promise(families, family):
    search = Search(families[family])
    print(search.run(ONCE), "ways")
    for story in (*DEEP, TWICE):
        search.sample(story, 400)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", DEFENCES)
def test_without_a_defence_the_search_finds_a_fault(families, monkeypatch, name):
    family, promise, *edit = DEFENCES[name]
    defence = Defence(*edit)
    with monkeypatch.context() as patch:
        defence.remove(patch)
        with pytest.raises(Broken, match=promise) as found:
            Search(families[family]).run(defence.story)
    print(found.value)
    Search(families[family]).replay(defence.story, found.value.choices)


@pytest.mark.release_check
def test_no_order_of_notices_erases_an_epoch_that_its_owner_keeps(families):
    assert notices.search()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("promise", "edit"),
    [
        (notices.ERASED, (DestroyParticipant.carry_out, "was_stopped(context, erasure)", "False")),
        (notices.ERASED, (RetainedChanges.keep, "self._overtaken(earlier)", "()")),
        (notices.ERASED, (RetainedChanges.keep, "!= owners.Notice.KIND", "!= 0")),
        (notices.FORGOTTEN, (LedgerEffects._store, "index < log.keys_followed", "False")),
        (notices.FORGOTTEN, (LedgerEffects._register, "!= DEREGISTER", "== REGISTER")),
    ],
)
def test_without_a_defence_a_notice_does_not_keep_its_epoch(families, monkeypatch, promise, edit):
    Defence(*edit, "").remove(monkeypatch)
    with pytest.raises(Broken, match=promise):
        notices.search()
