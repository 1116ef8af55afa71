"""Tests that a custodian takes the checkpoints of several coordinators in any order, and no other history with them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_custodian.ledger.witness import Tail
from tests.support.bed.committee import found_committee

pytestmark = pytest.mark.slow


def update(log, old, size):
    """What a coordinator sends that believes the custodian to be at ``old``."""
    return replace(
        log.update(old, size=size), tail=Tail(old, tuple(log._leaves[old:size]), tuple(log.contents.values()))
    )


@pytest.fixture
def scene(tmp_path):
    """A witness that has read 6 of the log's 12 leaves."""
    committee = found_committee(tmp_path)
    witness, log = committee.open("ch-1", shown=False).witness, committee.ledger
    for content in committee.founding:
        log.enter(content)
    log.fill(12 - log.size)
    witness.update(update(log, 0, 2))
    witness.update(update(log, 2, 6))
    yield witness, log
    committee.close()


def test_later_and_earlier_checkpoints_of_the_same_history_are_accepted(scene):
    witness, log = scene
    for size, newest in ((9, 9), (4, 9), (7, 9), (12, 12)):
        witness.update(update(log, 2, size))
        assert (witness.size, witness.root) == (newest, log.root(newest))
        witness.require_included(leaf_hash(log._leaves[size - 1]), log.inclusion(size - 1, size))
    with pytest.raises(KeyquorumError) as caught:
        witness.serve(update(log, 2, 5), cosign=True)
    assert caught.value.reason is Reason.LEDGER_CONFLICT, "an earlier one is never cosigned"


@pytest.mark.parametrize("size", [5, 9])
@pytest.mark.parametrize("honest_leaves", [False, True])
def test_another_history_is_refused(scene, size, honest_leaves):
    witness, log = scene
    fork = log.fork(3)
    fork.fill(8)
    forked = update(fork, 2, size)
    with pytest.raises(KeyquorumError) as caught:
        witness.update(replace(forked, tail=update(log, 2, size).tail) if honest_leaves else forked)
    assert caught.value.reason is Reason.LEDGER_CONFLICT
    assert (witness.size, witness.root) == (6, log.root(6))
    with pytest.raises(KeyquorumError):
        witness.root_at(size)
