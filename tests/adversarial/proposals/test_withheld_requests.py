"""The coordinator withholds an owner's request, so that a custodian's file escapes the list of members."""

import io
import json
import time
from dataclasses import replace

import pytest

import keyquorum_custodian.cli
from keyquorum.cluster.change_outcomes import in_words, newest_outcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import Reason
from keyquorum_custodian.backup.create import write_backup
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.trust.owners import load_operators
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.board import PASSPHRASE, command
from tests.support.boards.founded import agree, founded, owners_at, scene
from tests.support.boards.hostile_operator import SAME, held_back, listed, with_words
from tests.support.scenes import transfers
from tests.support.scenes.changes import ask, enter

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def hide(scene, folder):
    request = scene.request(folder).encode()
    scene.board.lie = lambda items: [each for each in items if each != request]


def held(scene):
    with scene.custodian("ch-1") as node:
        return held_back(node)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lies", [False, True])
@pytest.mark.parametrize("earlier", [(), (("alice", "bob"), ("alice",))])
def test_an_owner_that_is_awaited_during_a_backup_comes_after_the_restore(scene, lies, earlier):
    for owners in earlier:
        listed(scene, *owners)
        scene.deliver("ch-1")
        scene.board.learn(scene.request("bob").encode())
    folder, sink, key = scene.root / "ch-1", io.BytesIO(), RecipientKey.generate()
    listed(scene, "alice", "bob")
    if lies:
        hide(scene, "bob")
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert bool(held_back(node)) == lies
        write_backup(sink, node.keystore, node.config, [key.public], int(time.time()))
    scene.board.lie = list
    pins = folder.rename(scene.root / "lost") / "operators.json"
    how = {
        "now": int(time.time()),
        "opslimit": 1,
        "memlimit": 8 << 10,
        "address": scene.request("lost").custodian.address,
    }
    restore(io.BytesIO(sink.getvalue()), key, folder, PASSPHRASE, load_operators(pins), pins.read_bytes(), **how)
    scene.join("custodian", "ch-1")
    agree(scene, owners=["alice", "bob"], **SAME)
    JoiningStore(folder).trust(scene.request("olga"), scene.board.register.roster.digest)
    hide(scene, "alice")
    scene.deliver("ch-1")
    (folder / "owners" / "alice.json").unlink()  # the board must not undo this
    scene.board.lie = list
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert node.bulletins.digest("members") == scene.board.register.accepted["members"].digest
        assert [digest for each in node.changes.held_back for digest in each()] == []
        assert sorted(node.owners.all()) == ["bob", "drill"]
        assert not [each for each in node.warnings() if "bob" in each]


def test_an_unknown_member_in_a_request_holds_no_list_back(scene):
    bob = scene.request("bob")
    odd = replace(
        bob,
        ticket="1" * 64,
        parts={**bob.parts, "public": json.dumps(json.loads(bob.parts["public"]) | {"x": 1}).encode()},
    )
    scene.board.learn(odd.encode())
    for others in (("alice", "mallory"), ("alice",)):
        with_words(scene, scene.words(*others) | {"bob": odd.words})
        assert scene.deliver("ch-1").waiting() == []
        assert (held(scene), "bob" in owners_at(scene)) == ((), True)


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("lies", [False, True])
def test_the_gate_refuses_a_removed_owner_that_was_added_by_hand(tmp_path, monkeypatch, lies):
    made, register = transfers.Scene(tmp_path / "c"), transfers.Register
    try:
        dora = made.admit("dora")
        if lies:
            monkeypatch.setattr(transfers, "Register", lambda *_: register("demo", None, [], [], 0))
        made.joins(dora)
        assert made.asks(dora) == "ok"
        enter(made.committee, removal := made.order("members", {}))
        digest = name_of(removal).digest
        assert in_words(newest_outcome(ask(made.committee, [Topic("members")], [digest]), digest)) == "is in force now"
        assert made.asks(dora) == Reason.UNKNOWN_OWNER
    finally:
        made.committee.close()


def add_by_hand(scene, folder):
    file = scene.root / "added.pub.json"
    file.write_bytes(scene.request(folder).parts["public"])
    assert "Added" in command(keyquorum_custodian.cli.app, "owner", "add", file, "--dir", scene.root / "ch-1")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["removed", "replaced"])
@pytest.mark.parametrize("added", ["before its list", "after its list"])
@pytest.mark.parametrize("accept", ["automatic", "review"])
def test_an_owner_that_was_added_by_hand_ends_with_its_entry(scene, then, added, accept):
    if added == "before its list":
        add_by_hand(scene, "bob")
        scene.deliver("ch-1").choose(accept)
    digest = listed(scene, "alice", "bob")
    hide(scene, "bob")
    scene.deliver("ch-1").choose(accept)
    if added == "after its list":
        add_by_hand(scene, "bob")
    assert (held(scene), owners_at(scene)) == ((digest,), ["alice", "bob"])
    scene.board.lie = list
    if then == "removed":
        listed(scene, "alice")
    else:
        scene.join("owner", "bob", folder="new")
        with_words(scene, scene.words("alice") | {"bob": scene.request("new").words}, scene.request("new").words)
    assert owners_at(scene) == ["alice"]
    add_by_hand(scene, "bob")
    assert ("bob" in owners_at(scene)) == (accept == "automatic")


def test_other_keys_by_hand_hold_the_list_back_until_the_admin_removes_them(scene):
    scene.join("owner", "bob", folder="other")
    add_by_hand(scene, "other")
    digest = listed(scene, "alice", "bob")
    delivery = scene.deliver("ch-1")
    before = delivery.state()
    assert held(scene) == (digest,)
    (scene.root / "ch-1" / "owners" / "bob.json").unlink()
    assert delivery.state() != before
    delivery.install()
    assert (held(scene), owners_at(scene)) == ((), ["alice", "bob"])


def test_no_owner_joins_under_the_name_of_the_drills(scene):
    assert "Choose another --name" in scene.join("owner", "drill")


def test_files_of_release_2_come_under_the_list_without_the_board(scene):
    delivery, added = scene.deliver("ch-1"), {}
    for file in (scene.root / "ch-1" / "owners").iterdir():
        owner = json.loads(file.read_text())
        added[owner.pop("request")] = owner["name"]
        file.write_text(json.dumps(owner))
    delivery.member.memory.note(owners=json.dumps(added).encode(), **{"added owners": b""})
    delivery.member.shown = frozenset()
    delivery.upgrade_owners()
    with scene.custodian("ch-1") as node:
        assert node.owners.requests() == {name: request for request, name in added.items()}
