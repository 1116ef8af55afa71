"""Which views count, and what the loop does with their answers."""

from types import SimpleNamespace

import pytest

from keyquorum_core.changes.owners import cipher_topic
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import document_topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.policy.bundle import EXPORT, SANCTIONS
from keyquorum_custodian.decide.release.slots import _oldest
from keyquorum_custodian.decide.views import Sources
from tests.support.ceremonies import refused
from tests.support.fakes import views

TOPIC = document_topic("example")


def sources(*values, decided, lost=(), documents=None):
    """Leaf n + 1 has the n-th value. The first ``decided`` values are decided."""
    entries = [InForce(str(leaf), str(value), leaf, bytes) for leaf, value in enumerate(values, 1)]
    log = views.log(
        at=lambda _, size: next((each for each in reversed(entries) if each.index < size), None),
        retained=lambda *_: [InForce("lost", str(value), 0, bytes) for value in lost],
        before=lambda size: (str(min(size - 1, len(values))), 0),
        history=str(len(values)),
        stated_size=decided + 1,
        lost_depth=len(lost),
    )
    return Sources(log, views.Documents(documents or {}), views.ROSTER)


def values(of):
    return of.each(lambda view: view.value(TOPIC))


def refusing(value):
    def check(view):
        if view.value(TOPIC) == value:
            raise RefusedError(Reason.GRANT, "refused")

    return check


@pytest.mark.parametrize(
    ("decided", "lost", "expected"), [(3, (), [3]), (1, (), [3, 1]), (3, (8, 9), [8, 9, 3]), (1, (8,), [8, 3, 8, 1])]
)
def test_the_newest_the_decided_and_each_lost_state_count(decided, lost, expected):
    assert values(sources(1, 2, 3, decided=decided, lost=lost).views()) == expected


def test_the_views_follow_the_ledger():
    made = sources(1, 2, decided=1)
    assert values(made.views()) == [2, 1]
    made.log.stated_size += 1
    assert values(made.views()) == [2]


@pytest.mark.parametrize(("value", "reason"), [(2, Reason.GRANT), (8, Reason.GRANT), (1, Reason.LEDGER_UNWITNESSED)])
def test_each_view_can_refuse_and_only_an_undecided_right_waits(value, reason):
    counting = sources(1, 2, decided=1, lost=(8,)).views()
    counting.require(refusing(7))
    refused(Reason.GRANT, counting.require, refusing(value))
    refused(reason, lambda: counting.require(refusing(value), right="a grant"))


def test_each_combination_of_documents_counts_and_the_accepted_one_is_first():
    versions = {kind.name: [SimpleNamespace(digest=each) for each in ("old", "new")] for kind in (EXPORT, SANCTIONS)}
    counting = sources(decided=0, documents=versions).views(EXPORT, SANCTIONS)
    first, *others = counting.each(lambda view: (view.document(EXPORT).digest, view.document(SANCTIONS).digest))
    assert (first, sorted(others)) == (("old", "old"), [("new", "new"), ("new", "old"), ("old", "new")])


def test_a_check_cannot_read_a_document_that_it_has_not_named():
    with pytest.raises(KeyError):
        sources(decided=0).views(EXPORT).require(lambda view: view.document(SANCTIONS))


def test_a_required_document_that_never_came_is_refused():
    refused(Reason.NOT_FOUND, sources(decided=0).views(EXPORT).versions, EXPORT)


def test_an_heirs_limit_from_a_lost_log_does_not_end_the_givers():
    heir, giver = (Identity.generate().public for _ in range(2))
    tags = [cipher_topic(each, "alice", "key-1", "cards").tag for each in (heir, giver)]
    lost = {tag: [InForce("lost", limit, 0, bytes)] for tag, limit in zip(tags, "25", strict=True)}
    log = views.log(at=lambda *_: None, retained=lambda tag, _: lost[tag], lost_depth=1)
    request = SimpleNamespace(owner="alice", key_id="key-1", name="cards")
    counting = Sources(log, None, views.ROSTER).views()
    assert counting.each(lambda view: _oldest(view, request, [heir, giver])) == [5, 0]
