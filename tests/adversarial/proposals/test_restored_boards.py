"""A new or restored board returns to service after a void list, and certifies no removed member meanwhile."""

import shutil

import pytest

from keyquorum_core.errors import RefusedError
from keyquorum_core.joining.documents import MEMBERS
from tests.support.boards import certificates as members
from tests.support.boards.certificates import restore
from tests.support.boards.founded import OPERATORS, founded, scene, stated_by
from tests.support.boards.misleading_documents import hand_over, successor

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def void_list(scene, monkeypatch, version):
    """It has mallory, whom the list in force replaces with bob."""
    void = successor(scene, scene.board.listed, version)
    members.agree(scene, owners=["alice", "bob"])
    scene.enter_signed()
    stated_by(scene, monkeypatch)
    scene.inbox("olga").view()
    return void


def owners_after_delivery(scene):
    hand_over(scene, scene.board.register.accepted[MEMBERS])
    return [each for each in sorted(scene.board.members()) if each.startswith("owner")]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("version", "again"), [(2, True), (3, False)])
def test_operators_mend_a_restored_board_after_a_void_list(scene, tmp_path, monkeypatch, version, again):
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    void = void_list(scene, monkeypatch, version)
    restore(scene, backup)
    scene.board.post(void.envelope)
    members.agree(scene, owners=["alice", "bob"], again=again)
    assert owners_after_delivery(scene) == ["owner alice", "owner bob"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("version", [2, 3])
def test_operators_mend_a_new_board_after_a_void_list(scene, tmp_path, monkeypatch, version):
    void = void_list(scene, monkeypatch, version)
    with members.new_board(scene, tmp_path).serving() as new:
        new.board.post(void.envelope)
        scene.board, scene.link = new.board, new.link
        for name in OPERATORS:
            (scene.root / name / "joining.db").unlink()
            scene.join("operator", name, *["--first"] * (name == "olga"))
        items = scene.apply(
            coordinator=new.request("main").words,
            operators=scene.words(*OPERATORS),
            custodians=dict.fromkeys(["ch-1", "de-1", "is-1"]),
            owners=dict.fromkeys(["alice", "bob"]),
            classifications=["research", "medical"],
        )
        scene.join("operator", "per", "--words", scene.inbox("olga").words)
        for each in items:
            scene.inbox("per").sign(each.digest)
        assert owners_after_delivery(scene) == ["owner alice", "owner bob"]


def test_a_restored_board_still_certifies_a_present_member(scene, tmp_path):
    members.admit_pool(scene)
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    members.agree(scene, owners=["alice", "bob", "mallory"])
    restore(scene, backup)
    assert members.is_admitted(scene, members.replica(scene))
    assert members.is_admitted(scene, members.mallory(scene))


def test_a_restored_board_certifies_no_removed_replica(scene, tmp_path):
    members.admit_pool(scene)
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    members.agree(scene, workers={"pod": {"replicas": 0, "region": "eu"}})
    scene.enter_signed()
    restore(scene, backup)
    with pytest.raises(RefusedError, match="last list"):
        members.replica(scene)


def test_a_restored_board_certifies_no_removed_owner(scene, tmp_path):
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    members.mallory(scene)
    members.agree(scene, owners=["alice"])
    scene.enter_signed()
    restore(scene, backup)
    with pytest.raises(RefusedError, match="last list"):
        members.mallory(scene)
