"""Nothing that was removed comes back with a restored custodian, or with a new or restored board."""

import io
import json
import shutil
import time

import pytest

import keyquorum_custodian.cli
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import RefusedError
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_custodian.backup.create import write_backup
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.trust.owners import add_owner, load_operators
from keyquorum_protos.v1.board_pb2 import BoardPass
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.board import PASSPHRASE, command
from tests.support.boards import certificates as boards
from tests.support.boards import certificates as members
from tests.support.boards.certificates import certified
from tests.support.boards.founded import OPERATORS, founded, owners_at, scene
from tests.support.boards.hostile_operator import with_words

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def restore_with_roster(scene, owners, *, release_2=False, lost="lost"):
    """The admin saves roster.json before `join` has installed anything."""
    folder, sink, key = scene.root / "ch-1", io.BytesIO(), RecipientKey.generate()
    with scene.custodian("ch-1") as node:
        if release_2:
            with node.keystore.transaction():
                node.keystore.change("DELETE FROM bulletins WHERE kind = ?", MEMBERS)
            shutil.rmtree(folder / "requests")
            for file in (folder / "owners").iterdir():
                file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "request"}))
        write_backup(sink, node.keystore, node.config, [key.public], int(time.time()))
    pins = folder.rename(scene.root / lost) / "operators.json"
    how = {"now": int(time.time()), "opslimit": 1, "memlimit": 8 << 10}
    how["address"] = scene.request(lost).custodian.address
    restore(io.BytesIO(sink.getvalue()), key, folder, PASSPHRASE, load_operators(pins), pins.read_bytes(), **how)
    scene.join("custodian", "ch-1")
    members.agree(scene, owners=owners)
    scene.enter_signed()
    (folder / "roster.json").write_bytes(scene.board.register.chain[-1].envelope)
    JoiningStore(folder).trust(scene.request("olga"), scene.board.register.roster.digest)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("started", [False, True])
@pytest.mark.parametrize("release_2", [False, True])
def test_a_roster_before_join_brings_no_owner_back(scene, release_2, started):
    if release_2:  # bob stands for an owner that left before the ledger had a list
        add_owner(scene.root / "ch-1/owners", scene.request("bob").parts["public"])
    else:
        (scene.root / "ch-1/owners/mallory.json").unlink()
    restore_with_roster(scene, ["alice"] if release_2 else ["alice", "mallory"], release_2=release_2)
    if started:
        owners_at(scene)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice"]


def test_a_second_restore_before_join_brings_no_owner_back(scene):
    add_owner(scene.root / "ch-1/owners", scene.request("bob").parts["public"])
    restore_with_roster(scene, ["alice"], release_2=True)
    restore_with_roster(scene, ["alice"], lost="lost-again")
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice"]


@pytest.mark.sampled(1)
def test_an_owner_that_the_admin_adds_after_the_restore_stays(scene, tmp_path):
    restore_with_roster(scene, ["alice"], release_2=True)
    (file := tmp_path / "bob.pub.json").write_bytes(scene.request("bob").parts["public"])
    command(keyquorum_custodian.cli.app, "owner", "add", file, "--dir", scene.root / "ch-1")
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "bob"]


@pytest.mark.sampled(1)
def test_joining_again_brings_no_owner_back(scene):
    """Every custodian must do this for a new board."""
    (scene.root / "ch-1/owners/mallory.json").unlink()
    (scene.root / "ch-1/joining.db").unlink()
    scene.join("custodian", "ch-1")
    JoiningStore(scene.root / "ch-1").trust(scene.request("olga"), scene.board.register.roster.digest)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lost", [False, True])
def test_a_ticket_replaces_no_withdrawn_certificate(scene, tmp_path, lost):
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    stolen, after = members.mallory(scene), scene
    scene.board._withdraw(["owner mallory"])  # as `issue-cert --replace`
    assert not members.is_admitted(scene, stolen)
    if lost:
        after = members.new_board(scene, tmp_path)
        after.board.learn(scene.board.listed.envelope, scene.request("mallory").encode())
    else:
        boards.restore(scene, backup)
    assert not members.is_admitted(after, certified(after.board, scene, "mallory"))


def test_a_restored_board_keeps_the_certificate_of_a_successor(scene, tmp_path):
    old = certified(scene.board, scene, "alice")
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    scene.join("owner", "alice", folder="twin")
    words = scene.request("twin").words
    with_words(scene, {"alice": words}, words)
    new = certified(scene.board, scene, "twin")
    assert members.is_admitted(scene, new)
    boards.restore(scene, backup)
    for name in OPERATORS:
        scene.inbox(name).view()
    assert scene.board.members()["owner alice"] == scene.request("twin").digest
    assert not members.is_admitted(scene, old)
    assert members.is_admitted(scene, new)


def test_a_restored_board_needs_its_links_withdrawn_again(scene, tmp_path):
    """This shows a stated limit."""
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    caller = BoardPass(cluster="demo", invitation=scene.link.invitation)
    scene.board.withdraw_links()
    boards.restore(scene, backup)
    scene.board.check(caller)
    scene.coordinator("link", "--replace")
    with pytest.raises(RefusedError, match="withdrawn"):
        scene.board.check(caller)
