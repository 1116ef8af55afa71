"""A new or restored board obeys no void list of members."""

import shutil

import pytest

from keyquorum_core.errors import RefusedError
from keyquorum_protos.v1.board_pb2 import BoardPass
from keyquorum_runtime.joining.member import Member
from tests.support.boards import certificates as members
from tests.support.boards.founded import founded, scene
from tests.support.boards.misleading_documents import hand_over, successor

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("version", [2, 3])
def test_a_void_list_on_a_new_board_withdraws_no_present_member(scene, tmp_path, version):
    void = successor(scene, scene.board.listed, version)
    members.admit_pool(scene)
    scene.enter_signed()
    peer, new = members.replica(scene), members.new_board(scene, tmp_path)
    assert members.is_admitted(new, peer)
    new.board.post(void.envelope, b"", new.link.invitation)
    assert members.is_admitted(new, peer)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("version", [2, 3])
def test_a_void_list_on_a_new_board_certifies_no_removed_member(scene, tmp_path, version):
    void, ticket = successor(scene, scene.board.listed, version), Member(scene.root / "mallory").memory.get("ticket")
    members.agree(scene, owners=["alice"])
    scene.enter_signed()
    new = members.new_board(scene, tmp_path)
    new.board.post(scene.request("mallory").encode(), ticket, new.link.invitation)
    new.board.post(void.envelope, ticket, new.link.invitation)
    with pytest.raises(RefusedError, match="have not admitted"):
        new.board.certify(BoardPass(ticket=ticket))


def test_a_void_list_on_a_restored_board_withdraws_no_present_member(scene, tmp_path):
    void, backup = successor(scene, scene.board.listed, 3), shutil.copy(scene.board.memory.path, tmp_path)
    members.admit_pool(scene)
    scene.enter_signed()
    peer = members.replica(scene)
    shutil.copy(backup, scene.board.memory.path)
    scene.board.learn()
    scene.board.post(void.envelope)
    assert members.is_admitted(scene, peer)


def test_a_new_board_takes_a_later_list_once_it_is_decided(scene, tmp_path):
    peer, new = members.mallory(scene), members.new_board(scene, tmp_path)
    members.admit_pool(scene)
    scene.enter_signed()
    members.agree(scene, owners=["alice"])
    later, scene.board = scene.board.listed, new.board
    new.board.post(later.envelope)
    hand_over(scene, later)
    assert not members.is_admitted(new, peer)
