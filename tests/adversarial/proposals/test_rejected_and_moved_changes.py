"""Changes that have enough signatures, but are void in the ledger, or have another place in a continued log."""

from dataclasses import replace

import pytest

from keyquorum_coordinator.board.hosting import _Delivery
from keyquorum_coordinator.jobs.policy import install_document
from keyquorum_core.joining.documents import COORDINATORS_POLICY, MEMBERS, Document
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from tests.support.boards.founded import agree, founded, key_of, owners_at, scene
from tests.support.boards.misleading_documents import hand_over, successor
from tests.support.keys.status import world

__all__ = ["founded", "scene", "world"]
pytestmark = pytest.mark.slow


def deliver(scene, policy, *, decided=True):
    """Returns the version of the policy that the coordinator uses afterwards."""
    hand_over(scene, policy, decided=decided)
    config = scene.board.config
    return peek_bulletin((config.path(config.bulletins) / "policy.json").read_bytes()).version


def test_a_void_policy_does_not_replace_the_coordinators(scene):
    first = scene.board.register.accepted[COORDINATORS_POLICY]
    _Delivery(scene.board)._install_roster()
    install_document(scene.board.config, first.envelope)
    second, void = successor(scene, first, 2), successor(scene, first, 3)
    assert deliver(scene, second) == 2
    assert [deliver(scene, void, decided=each) for each in (False, True)] == [2, 2]
    missed = successor(scene, second, 4)
    scene.enter(missed.envelope)
    assert [deliver(scene, successor(scene, missed, 5), decided=each) for each in (False, True)] == [2, 5]


def test_a_void_list_of_members_changes_no_certificate_and_gives_no_keys(scene):
    void = successor(scene, scene.board.register.accepted[MEMBERS], 3)
    agree(scene, owners=["alice", "bob"], classifications=["research", "medical"])
    scene.deliver("ch-1")
    scene.board.post(void.envelope)
    scene.deliver("ch-1")
    hand_over(scene, void)
    scene.board.withdraw_links()
    admitted = scene.board.learn().admitted("owner", members=scene.board.members())
    assert sorted(each.name for each in admitted) == ["alice", "bob"]
    assert owners_at(scene) == ["alice", "bob"]


def test_a_list_whose_predecessor_the_board_missed_counts_once_it_is_decided(scene):
    missed = successor(scene, scene.board.register.accepted[MEMBERS], 2)
    scene.enter(missed.envelope)
    body = {name: each for name, each in missed.body.items() if name != "owner mallory"}
    made = replace(missed.content, version=3, replaces=missed.digest, body=body)
    later = Document.peek(sign_bulletin(made, [key_of(scene, "per"), key_of(scene, "quinn")]))
    scene.board.post(later.envelope)
    hand_over(scene, later, decided=False)
    assert "owner mallory" in scene.board.members()
    hand_over(scene, later)
    assert "owner mallory" not in scene.board.members()
