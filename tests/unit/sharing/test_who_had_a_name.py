"""The walks through transfers, against a model that notes who has each name at each moment."""

import asyncio
from collections import defaultdict

import pytest
from hypothesis import example, given, seed, settings
from hypothesis import strategies as st

from keyquorum_core.changes import transfers
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.transfers import OwnerTransfer, follow, follow_stated, walk_holders, walk_inheritance
from keyquorum_core.errors import Reason
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.vector_files import NOW, identity
from tests.support.ceremonies import refused

NAMES = ("lab", "lab", "lab", "lab", "bob", "bob", "carol", "dave", "erin")
KEYS = [identity(f"owner-{number}").public for number in range(len(NAMES))]
IDS = [each.fingerprint for each in KEYS]
PEOPLE = st.integers(0, len(NAMES) - 1)


class Marks(dict):
    """The meanings of a ledger's marks. They have no order, as in statements."""

    def newest(self, topic):
        return InForce("", self[topic], 0, bytes) if topic in self else None

    async def stated(self, topic):
        return self.get(topic, "")

    def transfer(self, giver, heir, by_operators=False):
        change = OwnerTransfer(NAMES[giver], KEYS[giver], NAMES[heir], IDS[heir], by_operators).change(FIRST, NOW)
        self[transfers.acceptance_topic(change.digest)] = ""
        self.update(transfers.take_effect(change, self))


class Model:
    def __init__(self):
        self.holder, self.had, self.acts_for = {}, defaultdict(list), {}

    def transfer(self, giver, heir):
        self.holder[NAMES[giver]] = giver
        for name in [name for name, holder in self.holder.items() if holder == giver]:
            self.holder[name] = heir
            self.had[name].append(giver)
        self.acts_for |= {each: heir for each, last in self.acts_for.items() if last == giver} | {giver: heir}


@pytest.mark.slow
@seed(1)
@settings(max_examples=200)
@given(st.lists(st.tuples(PEOPLE, PEOPLE, st.booleans()), min_size=3, max_size=40))
@example([(0, 4, False), (1, 6, True), (4, 6, False)]).via("a former heir joins the new one")
@example([(0, 4, False), (1, 6, True), (6, 4, False), (4, 7, False)]).via("it gets the name again")
def test_the_walks_know_who_had_each_name(events):
    marks, model = Marks(), Model()
    for giver, heir, by_operators in events:
        if giver != heir and model.acts_for.keys().isdisjoint((giver, heir)):
            marks.transfer(giver, heir, by_operators)
            model.transfer(giver, heir)
            for name in sorted(set(NAMES)):
                compare(marks, model, name)
    assert asyncio.run(follow_stated(walk_holders("lab"), marks.stated)) == follow(walk_holders("lab"), marks.newest)


def compare(marks, model, name):
    had = model.had[name]
    passed_on = [each for each in had if model.acts_for[each] == model.holder[name]]
    for of_any_heir, expected in ((True, had), (False, passed_on)):
        latest_first = [IDS[each] for each in reversed(expected)]
        chains = follow(walk_holders(name, of_any_heir=of_any_heir), marks.newest)
        assert set().union(*chains) == set(latest_first)
        assert chains == [sorted(each, key=latest_first.index) for each in chains]
    for person, fingerprint in enumerate(IDS):
        steps = follow(walk_inheritance(name, fingerprint), marks.newest)
        assert bool(steps) == (person in (had if NAMES[person] == name else passed_on))
        assert not steps or steps[-1].heir_fingerprint == IDS[model.acts_for[person]]


def test_marks_from_a_lost_log_add_no_holder_and_no_endless_walk():
    marks = Marks()
    for giver, heir in ((0, 4), (1, 6), (4, 6)):
        marks.transfer(giver, heir)
    assert marks[transfers.displaced(IDS[1])] == f"{IDS[0]} {IDS[4]}"
    marks[transfers.displaced(IDS[1])] = f"{IDS[0]} {IDS[8]}"
    marks[transfers.displaced(IDS[0])] = f"{IDS[1]} {IDS[6]}"
    assert follow(walk_holders("lab"), marks.newest) == [[IDS[1]], [IDS[0]]]


def test_no_walk_leads_through_an_heir_that_has_retired_under_another_name():
    marks = Marks()
    marks.transfer(0, 4)
    marks.transfer(4, 6)
    assert [each.heir for each in follow(transfers.walk_steps(IDS[0]), marks.newest)] == ["bob", "carol"]
    marks[transfers.retired(IDS[4])] = str(transfers.CompletedTransfer("erin", "carol", IDS[6], by_operators=False))
    refused(Reason.STATE, follow, transfers.walk_steps(IDS[0]), marks.newest)
