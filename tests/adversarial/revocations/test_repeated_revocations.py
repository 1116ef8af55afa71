"""What `revoke` says of a listed subject. The commands, the board and one custodian are real."""

from dataclasses import replace

import pytest

from tests.support.boards.founded import founded, scene
from tests.support.boards.hostile_operator import ALICE, JOB, SAME, post, stated, two_lists
from tests.support.boards.revocations import answer_at_a_terminal, in_use, run

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("source", ["board", "lapsed"])
def test_an_entry_that_the_ledger_lacks_is_not_called_revoked(scene, monkeypatch, source):
    real, second = two_lists(scene)
    if source == "board":  # two lists raced, and the one with alice lost
        real = post(scene, replace(second, body=real.body), "olga", "quinn")
        scene.deliver("ch-1")
        post(scene, replace(second, version=3), "olga", "per")
        stated(scene, monkeypatch)
        held = real, ("olga", "quinn")
        monkeypatch.setattr("keyquorum.admin.proposals.inbox.newest_changes", lambda *_: None)  # a dropped call
    else:  # the list with alice was withheld until per had left
        roster = scene.plan(operators=scene.words("olga", "quinn"), **SAME)[0]
        scene.inbox("quinn").sign(scene.inbox("olga").propose(roster).digest)
        stated(scene, monkeypatch)
        held = second, ("olga", "per")
    answer_at_a_terminal(monkeypatch, True)
    said = run(scene, monkeypatch, "quinn", *held, "owner", ALICE)
    assert "revoked already" not in said
    assert "NOT IN FORCE" in said
    assert not in_use(scene).find("owner", ALICE)


def test_a_proposal_is_not_said_to_exclude_a_lift(scene, monkeypatch):
    _, second = two_lists(scene)
    both = ("olga", "quinn")
    post(scene, second, *both)
    stated(scene, monkeypatch)
    run(scene, monkeypatch, "quinn", second, both, "job", JOB)
    (waiting,) = scene.board.register.proposals
    # The coordinator hides that olga has completed quinn's list, and the lift that olga and per sign after it.
    run(
        scene,
        monkeypatch,
        "olga",
        waiting.content,
        both,
        "owner",
        ALICE,
        "--lift",
        "--operator-key",
        scene.root / "per/per.key.json",
        "--out",
        scene.root / "lift.json",
    )
    lift = (scene.root / "lift.json").read_bytes()
    said = run(scene, monkeypatch, "quinn", second, both, "owner", ALICE)
    assert "repeat this command when the list is in force" in " ".join(said.split())
    assert [each.digest for each in scene.board.register.proposals] == [waiting.digest]
    assert scene.inbox("per").sign(waiting.digest).state == "complete"
    stated(scene, monkeypatch)
    run(scene, monkeypatch, "quinn", waiting.content, both, "owner", ALICE)
    (again,) = scene.board.register.proposals
    scene.inbox("per").sign(again.digest)
    scene.deliver("ch-1")
    scene.enter(lift)
    assert in_use(scene).find("owner", ALICE)


def test_revoke_after_own_list_on_its_way_can_be_signed(scene, monkeypatch):
    real, second = two_lists(scene)
    stated(scene, monkeypatch)
    post(scene, second, "olga", "quinn")
    run(scene, monkeypatch, "quinn", real, ("olga", "quinn"), "job", JOB)
    (made,) = scene.board.register.proposals
    assert made.replaces == second.digest
    assert scene.inbox("olga").sign(made.digest).state == "complete"
