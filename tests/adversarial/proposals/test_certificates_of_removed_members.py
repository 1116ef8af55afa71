"""A removal from the list of members ends a certificate, whatever the board remembers."""

import shutil
from dataclasses import replace

import pytest

from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_protos.v1.board_pb2 import BoardPass
from keyquorum_runtime.joining.member import Member
from tests.support.board import Scene
from tests.support.boards.certificates import admit_pool, agree, is_admitted, mallory, new_board, replica
from tests.support.boards.founded import founded, key_of, scene
from tests.support.boards.misleading_documents import hand_over, successor

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("end", ["apply", "forget"])
def test_a_replica_that_joined_after_the_backup_loses_its_certificate(scene, tmp_path, end):
    admit_pool(scene)
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    peer = replica(scene)
    shutil.copy(backup, scene.board.memory.path)
    if end == "apply":
        agree(scene, workers={"pod": {"replicas": 0, "region": "eu"}})
        assert "worker pod-0" not in scene.board.members()
    else:
        scene.coordinator("worker", "forget", "pod-0")
    assert not is_admitted(scene, peer)


def test_a_second_name_for_a_request_does_not_keep_its_certificate(scene):
    peer, last = mallory(scene), scene.board.listed
    body = {**last.body, "worker spare": last.body["owner mallory"]}
    made = replace(last.content, version=2, replaces=last.digest, body=body)
    scene.board.post(sign_bulletin(made, [key_of(scene, "per")]))
    scene.inbox("quinn").sign(made.digest)
    agree(scene, owners=["alice"])
    assert "owner mallory" not in scene.board.members()
    assert not is_admitted(scene, peer)


def test_a_void_list_keeps_no_replica_from_starting_again(scene, monkeypatch):
    def once(missing):
        if text := missing():
            raise StateError(Reason.STATE, f"waits: {text}")

    monkeypatch.setattr("keyquorum_gpu_worker.enrolment.pools.wait_for", once)
    void = successor(scene, scene.board.listed, 3)
    admit_pool(scene)
    scene.enter_signed()
    scene.join("worker", "pod", "--pool", "--words", scene.request("olga").words)
    join = "worker", "pod-0", "--pool-secret", scene.root / "pod/secret"
    assert "has joined" in scene.join(*join)
    scene.board.post(void.envelope)
    hand_over(scene, void)
    assert "worker pod-0" in scene.board.members()
    assert "has joined" in scene.join(*join)


def test_a_new_board_certifies_no_one_by_a_replaced_list(scene, tmp_path):
    old, ticket = scene.board.register.accepted[MEMBERS], Member(scene.root / "mallory").memory.get("ticket")
    mallory(scene)
    agree(scene, owners=["alice"])
    scene.deliver("ch-1")
    new = new_board(scene, tmp_path)
    new.board.post(scene.request("mallory").encode(), ticket, new.link.invitation)
    new.board.post(old.envelope, ticket, new.link.invitation)
    new.board.learn(decided=old.digest)
    with pytest.raises(RefusedError, match="have not admitted"):
        new.board.certify(BoardPass(ticket=ticket))
    new.board.post(scene.board.listed.envelope)
    assert new.board.members() == scene.board.members()


def test_a_list_of_a_cluster_with_the_same_name_changes_nothing(scene):
    peer, last = mallory(scene), scene.board.listed
    for cluster_id, replaces in (("ab" * 32, last.digest), ("", "")):
        body = {"owner bob": scene.request("bob").digest}
        made = replace(last.content, version=9, cluster_id=cluster_id, replaces=replaces, body=body)
        with pytest.raises(StateError):
            scene.board.post(sign_bulletin(made, [key_of(scene, "per"), key_of(scene, "quinn")]))
    assert is_admitted(scene, peer)


def test_the_advice_for_the_last_worker_ends_a_pool(scene):
    admit_pool(scene)
    peer = replica(scene)
    with pytest.raises(StateError, match="cannot be empty") as refused:
        agree(scene, workers={})
    assert "under a new name" in refused.value.next_step
    agree(scene, workers={"retired": {"region": "eu", "hardware": {"sev-snp": ["ab" * 64]}}})
    assert not is_admitted(scene, peer)


def test_a_removal_withdraws_a_certificate_although_the_board_lacks_the_request(scene, tmp_path):
    peer, new = mallory(scene), new_board(scene, tmp_path)
    new.board.post(scene.board.listed.envelope)
    agree(scene, owners=["alice"])
    new.board.post(scene.board.listed.envelope)
    assert "owner mallory" not in new.board.members()
    assert not is_admitted(new, peer)


def test_a_restored_coordinator_that_skips_a_list_needs_the_newest_refusals(scene, tmp_path):
    """This shows a stated limit."""
    backup = shutil.copytree(scene.root / "main", tmp_path / "restored/main")
    admit_pool(scene)
    peer = replica(scene)
    agree(scene, workers={"pod": {"replicas": 0, "region": "eu"}})
    assert not is_admitted(scene, peer)
    restored, present = Scene(backup.parent), scene.board.listed
    restored.board.learn(present.envelope, decided=present.digest)
    assert restored.board.members() == scene.board.members()
    assert is_admitted(restored, peer)
    shutil.copy(scene.root / "main/callers-refused.json", backup)
    assert not is_admitted(restored, peer)


def test_old_lists_on_a_new_board_withdraw_no_present_replica(scene, tmp_path):
    admit_pool(scene)
    lists = [scene.board.listed]
    for count in (0, 2):
        agree(scene, workers={"pod": {"replicas": count, "region": "eu"}})
        lists.append(scene.board.listed)
    peer, new = replica(scene), new_board(scene, tmp_path)
    assert is_admitted(new, peer)
    for each in lists:
        new.board.post(each.envelope)
    assert "worker pod-0" in new.board.members()
    assert is_admitted(new, peer)


def test_a_board_from_before_the_upgrade_withdraws_no_present_member(scene, tmp_path):
    peer = mallory(scene)
    backup = shutil.copytree(scene.root / "main", tmp_path / "restored/main")
    Scene(backup.parent).board.memory.note(**{"list of members": b""})  # release 0.2 has no such note
    admit_pool(scene)
    shutil.copy(scene.root / "main/members-version", backup)
    restored = Scene(backup.parent)
    restored.board.post(scene.board.listed.envelope)
    assert "owner mallory" in restored.board.members()
    assert is_admitted(restored, peer)


def test_old_lists_on_a_restored_board_withdraw_no_present_replica(scene, tmp_path):
    admit_pool(scene)
    backup, lists = shutil.copytree(scene.root / "main", tmp_path / "restored/main"), []
    for count in (0, 2):
        agree(scene, workers={"pod": {"replicas": count, "region": "eu"}})
        lists.append(scene.board.listed)
    peer = replica(scene)
    for name in ("members-version", "callers-refused.json"):
        shutil.copy(scene.root / "main" / name, backup)
    restored = Scene(backup.parent)
    assert is_admitted(restored, peer)
    for each in lists:
        restored.board.post(each.envelope)
        restored.board.learn(decided=each.digest)
    assert restored.board.listed.digest == lists[-1].digest
    assert is_admitted(restored, peer)
