"""Custodians without servers that were founded on the protocol of release 0.2, before and after their upgrade."""

from contextlib import contextmanager

import pytest

from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import Topic
from keyquorum_core.migration.epoch_lists import KIND
from tests.support.bed.clock import Clock
from tests.support.custodian import build_committee
from tests.support.scenes.changes import let_ledger_decide
from tests.support.scenes.promises import FIVE, open_committee


def open_older_committee(folder, size=3, policy=None):
    """Like :func:`open_committee`, with a roster that sets no minimum cluster version."""
    return open_committee(folder, size, policy, found=build_committee)


@contextmanager
def open_upgraded_committee(folder, size=3):
    """Epoch 1 of ``key-1`` was made under the roster ``committee.first``, and is not yet imported into the ledger."""
    with open_older_committee(folder, size) as (committee, _):
        committee.first = committee.roster
        let_ledger_decide(committee)
        yield committee


def keep_back_the_list_of(monkeypatch, name):
    honest = ChangeRecorder.append

    async def append(self, content, **how):
        if name_of(content).topic != Topic(KIND, name):
            await honest(self, content, **how)

    monkeypatch.setattr(ChangeRecorder, "append", append)


def list_of(committee, name):
    offers = (each for offer in committee.nodes[name].changes.offers for each in offer())
    return next(each for each in offers if name_of(each).topic.kind == KIND)


@pytest.fixture
def older_five(tmp_path):
    """ "3 of 5" custodians without a key, of which none is open yet."""
    committee = build_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    yield committee
    committee.close()
