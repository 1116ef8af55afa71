"""The coordinator and one operator of three try to hide what a document changes, or to keep it from a custodian."""

import io
import json
import re
import shutil
import time
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

import keyquorum.cli
from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.proposals.completion import Completion
from keyquorum.admin.revocations.lists import HeldRevocations, successor
from keyquorum.admin.status.cluster import ClusterStatus
from keyquorum.cli.commands.proposals import plan
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation
from keyquorum_core.changes.topics import Topic
from keyquorum_core.collateral.bundle import CUSTODIANS, Signers, open_bundle, sign_bundle
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.joining.documents import COORDINATORS_POLICY, CUSTODIANS_POLICY, MEMBERS, Document
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.revocations import Revocation
from keyquorum_custodian.backup.create import write_backup
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.trust.owners import add_owner, load_operators
from keyquorum_runtime.joining.differences import differences
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.board import PASSPHRASE, command
from tests.support.boards.founded import (
    DAY,
    OPERATORS,
    agree,
    founded,
    key_of,
    owners_at,
    scene,
    stated_by,
)
from tests.support.boards.thresholds import require_three_signatures
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


# -- rollbacks ---------------------------------------------------------------------------------------------------------


def rollback(scene, predecessor):
    """olga and per remove mallory. Then quinn sees only per's copy of the first list, with new dates."""
    scene.inbox("quinn").items()
    before, old = list(scene.board.truth.values()), scene.board.register.accepted[MEMBERS]
    (second,) = agree(scene, owners=["alice"], classifications=["research", "medical"])
    scene.deliver("ch-1")
    replaces = {"old": old.digest, "unseen": second.digest, "none": ""}[predecessor]
    made = replace(old.content, version=3, expires_at=old.expires_at + DAY, replaces=replaces)
    again = sign_bulletin(made, [key_of(scene, "per")])
    scene.board.lie = lambda _: [*before, again]
    return made


def test_a_rollback_that_looks_like_new_dates_is_void(scene):
    made = rollback(scene, "old")
    quinn = scene.inbox("quinn")
    assert all("valid:" in each for each in quinn.item(made.digest).changes)
    assert quinn.sign(made.digest).state == "complete"
    scene.board.lie = lambda items: [*items, scene.request("mallory").encode()]
    scene.enter(quinn.view().documents[made.digest].envelope)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice"]


def test_an_inbox_that_hears_the_custodians_refuses_the_rollback(scene, monkeypatch):
    made = rollback(scene, "old")
    stated_by(scene, monkeypatch)
    assert "does NOT replace the version in force" in scene.inbox("quinn").item(made.digest).changes[0]
    refused(Reason.ROLLBACK, scene.inbox("quinn").sign, made.digest)


def test_a_change_whose_predecessor_is_withheld_is_not_called_failed(scene, monkeypatch):
    stated_by(scene, monkeypatch)
    withheld = []
    for owners in (["alice"], ["alice", "bob"]):
        agree(scene, owners=owners, classifications=["research", "medical"])
        withheld.append(scene.board.register.accepted[MEMBERS])
    olga = scene.inbox("olga")
    serving = Mock(spec=ClusterStatus, custodians=(), roster_pinned=True)
    monkeypatch.setattr("keyquorum.admin.proposals.completion.as_operator", lambda *_: serving)
    assert "the custodians' decision on" in Completion(olga, withheld[1:]).documents()
    error = refused(Reason.ROLLBACK, Completion(olga, withheld[1:], predecessor_seconds=0).documents)
    note = olga.item(withheld[1].digest).changes[0]
    for each in withheld:
        scene.enter(each.envelope)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "bob"]
    assert "failed" not in error.message
    assert "can still come into force" in error.next_step
    assert "unless" in note


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("predecessor", "note"), [("unseen", "You have not seen"), ("none", "names no predecessor")])
def test_without_its_predecessor_a_change_is_shown_in_full(scene, predecessor, note):
    changes = scene.inbox("quinn").item(rollback(scene, predecessor).digest).changes
    assert note in changes[0]
    assert f"+ owner mallory: {scene.request('mallory').words}" in changes


def test_a_plan_starts_from_the_ledger_if_the_board_has_a_void_change(scene, monkeypatch):
    made = rollback(scene, "old")
    scene.inbox("quinn").sign(made.digest)
    scene.board.lie = list
    scene.board.learn(sign_bulletin(made, [key_of(scene, "per"), key_of(scene, "quinn")]))
    scene.deliver("ch-1")
    stated_by(scene, monkeypatch)
    agree(scene, owners=["alice", "bob"], classifications=["research", "medical"])
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "bob"]


def test_a_plan_does_not_match_while_the_ledger_lacks_a_complete_change(scene, monkeypatch):
    declared = {"operators": scene.words(*OPERATORS), "classifications": ["research", "medical"]}
    (item,) = agree(scene, owners=["alice"], classifications=declared["classifications"])
    stated_by(scene, monkeypatch)
    (first,) = scene.plan(**declared)
    assert first.digest == item.digest
    monkeypatch.setattr("keyquorum.admin.documents.lineage._ENTERS_WITHIN", 0)
    (again,) = scene.plan(**declared)
    assert (again.version, again.replaces) == (first.version + 1, first.replaces)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seen", [True, False], ids=["that the inbox has seen", "with --again"])
def test_a_matching_file_voids_a_withheld_change(scene, monkeypatch, seen):
    declared, last = {"classifications": ["research", "medical"]}, scene.board.register.accepted[MEMBERS]
    stated_by(scene, monkeypatch)
    assert agree(scene, **declared) == []
    body = {**last.body, "owner bob": scene.request("bob").digest}
    made = replace(last.content, version=2, body=body, replaces=last.digest)
    withheld = sign_bulletin(made, [key_of(scene, "per"), key_of(scene, "quinn")])
    monkeypatch.setattr("keyquorum.admin.documents.lineage._ENTERS_WITHIN", 0)
    if seen:
        scene.inbox("olga").add(withheld)
    items = agree(scene, again=not seen, **declared)
    assert [each.kind for each in items] == ["policy", "policy"] * (not seen) + [MEMBERS]
    scene.enter(scene.board.register.accepted[MEMBERS].envelope, withheld)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "mallory"]
    stated_by(scene, monkeypatch)
    assert agree(scene, **declared) == []


def with_bob(scene, before):
    """The complete list of members after this one, which also has bob."""
    body = {**before.body, "owner bob": scene.request("bob").digest}
    made = replace(before.content, version=before.version + 1, body=body, replaces=before.digest)
    return sign_bulletin(made, [key_of(scene, "per"), key_of(scene, "quinn")])


def test_a_matching_file_voids_two_withheld_changes_in_a_row(scene, monkeypatch):
    stated_by(scene, monkeypatch)
    first = with_bob(scene, scene.board.register.accepted[MEMBERS])
    second = with_bob(scene, Document.peek(first))
    for each in (first, second):
        scene.inbox("olga").add(each)
    renewed = agree(scene, classifications=["research", "medical"])
    assert [each.kind for each in renewed] == [MEMBERS]
    scene.enter(scene.board.register.accepted[MEMBERS].envelope, first, second)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "mallory"]
    stated_by(scene, monkeypatch)
    assert agree(scene, classifications=["research", "medical"]) == []


def test_again_voids_the_withheld_successor_of_a_change_that_is_on_its_way(scene, monkeypatch):
    declared = {"owners": ["alice"], "classifications": ["research", "medical"]}
    stated_by(scene, monkeypatch)
    agree(scene, **declared)
    on_its_way = scene.board.register.accepted[MEMBERS]
    withheld = with_bob(scene, on_its_way)
    agree(scene, again=True, **declared)
    scene.enter(on_its_way.envelope, scene.board.register.accepted[MEMBERS].envelope, withheld)
    with scene.custodian("ch-1") as node:
        assert "owner bob" not in Document.peek(node.changes.newest(Topic(MEMBERS)).content).body


def test_a_plan_names_a_proposal_that_the_file_no_longer_has(scene, capsys):
    declared = {"operators": scene.words(*OPERATORS), "classifications": ["research", "medical"]}
    scene.apply(owners=scene.words("alice", "bob"), **declared)
    plan._note_signed(scene.inbox("olga").view(), scene.plan(owners=scene.words("alice", "mallory"), **declared))
    assert "You have signed members, version 2, and it can still come into force" in capsys.readouterr().err


def test_a_plan_names_a_roster_that_the_file_no_longer_has(scene, capsys):
    declared = {"owners": scene.words("alice", "mallory"), "classifications": ["research", "medical"]}
    scene.apply(operators=scene.words("olga", "per"), **declared)
    plan._note_signed(scene.inbox("olga").view(), scene.plan(operators=scene.words(*OPERATORS), **declared))
    assert "You have signed roster" in capsys.readouterr().err


def test_a_plan_names_a_signed_proposal_whose_predecessor_is_withheld(scene, monkeypatch, capsys):
    first = with_bob(scene, scene.board.register.accepted[MEMBERS])
    second = Document.peek(with_bob(scene, Document.peek(first)))
    scene.inbox("olga").add(sign_bulletin(second.content, [key_of(scene, "olga")]))
    stated_by(scene, monkeypatch)
    assert agree(scene, classifications=["research", "medical"]) == []
    plan._note_signed(scene.inbox("olga").view(), [])
    said = capsys.readouterr().err
    scene.enter(first, sign_bulletin(second.content, [key_of(scene, "olga"), key_of(scene, "per")]))
    with scene.custodian("ch-1") as node:
        assert node.changes.newest(Topic(MEMBERS)).digest == second.digest
    assert "You have signed members, version 3, and it can still come into force" in said


def test_a_plan_names_a_withheld_document_that_the_file_does_not_describe(scene, monkeypatch, capsys):
    """``--again`` renews only what the file has, so taking the section out again excludes nothing."""
    declared = {"operators": scene.words(*OPERATORS), "owners": scene.words("alice", "mallory")}
    stated_by(scene, monkeypatch)
    plan._note_signed(scene.inbox("olga").view(), [])
    assert "can still come into force" not in capsys.readouterr().err
    last = scene.board.register.accepted[MEMBERS].content
    withheld = replace(last, kind="issuers", body={}, replaces="")
    scene.inbox("olga").add(sign_bulletin(withheld, [key_of(scene, "per"), key_of(scene, "quinn")]))
    monkeypatch.setattr("keyquorum.admin.documents.lineage._ENTERS_WITHIN", 0)
    planned = scene.plan(again=True, classifications=["research", "medical"], **declared)
    assert "issuers" not in [each.kind for each in planned]
    plan._note_signed(scene.inbox("olga").view(), planned)
    assert "issuers, version 1, and it can still come into force" in capsys.readouterr().err


def test_revoking_a_revoked_subject_proposes_the_list_again_once(scene, monkeypatch):
    first = list_in_force(scene, monkeypatch, ("owner", "b" * 64))
    options = "--reason", "again", "--unknown", "--expires", "1h"
    for _ in range(2):
        assert "revoked already" in scene.client("olga", "revoke", "owner", "b" * 64, *options)
        again = scene.inbox("per").view().pending("revocations")
        assert (again.version, again.replaces, again.body) == (2, first.digest, first.body)
        assert again.expires_at == first.expires_at  # a command that fails must not stop releases earlier


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lifted", ["b" * 64, "c" * 64], ids=["this subject", "another one"])
def test_revoking_again_does_not_call_the_others_to_sign_a_waiting_lift(scene, monkeypatch, lifted):
    first = list_in_force(scene, monkeypatch, ("owner", "b" * 64), also=["c" * 64])
    scene.client("olga", "revoke", "owner", lifted, "--reason", "found", "--lift")
    assert "the same list again" in scene.client("olga", "revoke", "owner", "b" * 64, "--reason", "stolen")
    waiting = scene.inbox("per").view().pending("revocations")
    assert (waiting.replaces, waiting.body) == (first.digest, first.body)


def list_in_force(scene, monkeypatch, entry, outcome=ChangeOutcome.IN_FORCE, also=()):
    """The operators have signed a list with this entry, and the custodians state this outcome."""
    now, lineage = int(time.time()), Lineage(scene.board.register.roster.cluster_id)
    how = {"now": now, "expires_at": now + DAY, "signers": [key_of(scene, "olga"), key_of(scene, "per")], "also": also}
    first, envelope = successor(None, "demo", Revocation(*entry, "lost", now), lift=False, lineage=lineage, **how)
    scene.inbox("olga").add(envelope)
    held = HeldRevocations(first, (), (), Confirmation(outcome, {}), replace(lineage, given=first))
    monkeypatch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: nullcontext(Mock(revocations=lambda: held)))
    return first


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("more", "second"), [((), "NOT IN FORCE YET"), (("--lift",), "lifting the revocation of this owner is proposed")]
)
def test_a_repeated_command_keeps_its_proposal_while_a_custodian_is_away(scene, monkeypatch, more, second):
    list_in_force(scene, monkeypatch, ("owner", "b" * 64), ChangeOutcome.DECIDED)
    line = "olga", "revoke", "owner", "b" * 64, "--reason", "again", *more
    assert "NOT IN FORCE YET" in scene.client(*line)
    waiting = scene.inbox("per").view().pending("revocations")
    assert second in scene.client(*line)
    assert scene.inbox("per").view().pending("revocations").digest == waiting.digest


def test_a_machine_is_not_called_revoked_while_one_of_its_ids_is_only_proposed(scene, monkeypatch):
    ids = [f"tpm2:{each * 64}" for each in "abc"]
    list_in_force(scene, monkeypatch, ("hardware", ids[0]))

    def revoke(*known):
        monkeypatch.setattr("keyquorum.cli.commands.revocations.revoke._subjects", lambda *_: known)
        return scene.client("olga", "revoke", "hardware", "gpu-1", "--reason", "stolen")

    assert "NOT IN FORCE YET. Call" in revoke(*ids[:2])
    assert "is proposed, but NOT IN FORCE YET" in revoke(*ids[:2])
    assert "NOT IN FORCE YET. Call" in revoke(*ids[1:])
    assert [each["subject"] for each in scene.inbox("per").view().pending("revocations").body["revoked"]] == ids


@pytest.mark.sampled(1)
@pytest.mark.parametrize("withheld", ["bob", "alice"])
def test_a_review_shows_a_returning_owner_whatever_the_board_withholds(scene, withheld):
    scene.deliver("ch-1").choose("review")
    hidden, mallory = scene.request(withheld).encode(), scene.request("mallory").encode()

    def review(*owners):
        scene.board.lie = lambda items: [*items, mallory]
        agree(scene, owners=owners, classifications=["research", "medical"])
        scene.board.lie = lambda items: [each for each in (*items, mallory) if each != hidden]
        delivery = scene.deliver("ch-1")
        ((document, changes),) = delivery.waiting()
        delivery.approve(document)
        scene.deliver("ch-1")
        return changes

    review("alice", "bob")
    assert "mallory" not in owners_at(scene)
    assert any(each.startswith("+ owner mallory") for each in review("alice", "bob", "mallory"))
    assert "mallory" in owners_at(scene)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("between", ["the board shows it", "the board hides it"])
def test_a_review_shows_what_a_list_that_it_never_approved_has_changed(scene, between):
    """Against the list before it, the last one only adds bob."""
    scene.deliver("ch-1").choose("review")
    scene.join("owner", "alice", folder="twin")
    owners = {**scene.words("mallory"), "alice": scene.request("twin").words}

    def sign(owners):
        (item,) = scene.apply(operators=scene.words(*OPERATORS), owners=owners, classifications=["research", "medical"])
        scene.inbox("per").sign(item.digest, *(owners["alice"] for _ in scene.inbox("per").item(item.digest).words_of))
        return scene.board.register.accepted[MEMBERS].envelope

    skipped = sign(owners)
    if between == "the board shows it":
        assert len(scene.deliver("ch-1").waiting()) == 1
    sign(owners | scene.words("bob"))
    if between == "the board hides it":
        scene.board.lie = lambda items: [each for each in items if each != skipped]
    ((_, changes),) = scene.deliver("ch-1").waiting()
    assert f"+ owner bob: {scene.request('bob').words}" in changes
    assert any("owner alice" in each and owners["alice"] in each for each in changes)
    with scene.custodian("ch-1") as node:
        assert scene.request("twin").person[1] not in node.owners.all().values()


# -- members -----------------------------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", ["board withheld", "undecided", "under review", "joining.db lost"])
def test_a_removed_owner_is_refused_from_the_leaf_on(scene, case):
    if case == "under review":
        scene.deliver("ch-1").choose("review")
    before = len(scene.enter())
    agree(scene, owners=["alice"], classifications=["research", "medical"])
    scene.enter_signed()
    if case == "joining.db lost":
        (scene.root / "ch-1/joining.db").unlink()
    with scene.custodian("ch-1", decided=before if case == "undecided" else None) as node:
        assert (scene.root / "ch-1/owners/mallory.json").exists()
        refused(Reason.UNKNOWN_OWNER, node.owners.identity, "mallory")
        assert node.owners.identity("alice") == scene.request("alice").person[1]


def test_a_removed_owner_that_repeats_join_is_told_how_to_return(scene):
    assert "You have joined" in scene.join("owner", "mallory")
    agree(scene, owners=["alice"])
    assert "the operators have removed owner mallory" in scene.join("owner", "mallory")
    for name in ("joining.db", "profile.toml"):
        (scene.root / "mallory" / name).unlink()
    scene.join("owner", "mallory")
    agree(scene)
    assert "You have joined" in scene.join("owner", "mallory", "--words", scene.inbox("olga").words)


@pytest.mark.quick
def test_a_full_disk_is_reported_and_not_taken_for_a_bad_owner(scene, monkeypatch):
    def full(*_, **__):
        raise UnavailableError(Reason.STORAGE, "the disk is full")

    monkeypatch.setattr("keyquorum_custodian.trust.delivery.add_owner", full)
    refused(Reason.STORAGE, scene.deliver, "de-1")


def test_the_board_alone_adds_no_owner(scene):
    agree(scene, owners=["alice", "bob", "mallory"], classifications=["research", "medical"])
    scene.deliver("ch-1", enter=False)
    assert owners_at(scene) == ["alice", "mallory"]


def test_owners_are_refused_when_the_list_has_expired(scene):
    members = scene.board.register.accepted[MEMBERS]
    brief = replace(members.content, version=2, expires_at=int(time.time()) + DAY, replaces=members.digest)
    scene.board.learn(sign_bulletin(brief, [key_of(scene, "olga"), key_of(scene, "per")]))
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "mallory"]
    with scene.custodian("ch-1", clock=lambda: brief.expires_at) as node:
        refused(Reason.EXPIRED, node.owners.identity, "mallory")
        assert any("the members expired" in each for each in node.warnings())


@pytest.mark.quick
def test_the_board_installs_no_roster_with_fewer_operators_than_the_custodian_requires(scene):
    require_three_signatures(scene)
    installed = (scene.root / "ch-1/roster.json").read_bytes()
    owners, classifications = scene.words("alice", "mallory"), ["research", "medical"]
    scene.agree(operators=scene.words("olga", "per"), owners=owners, classifications=classifications)
    assert "bulletin_threshold" in refused(Reason.ROSTER, scene.deliver, "ch-1").message
    assert (scene.root / "ch-1/roster.json").read_bytes() == installed


def test_members_need_the_custodians_own_threshold(scene):
    require_three_signatures(scene)
    (item,) = agree(scene, owners=["alice", "bob", "mallory"], classifications=["research", "medical"])
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "mallory"]
    assert scene.inbox("quinn").sign(item.digest).signed_by == OPERATORS
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "bob", "mallory"]


def test_fewer_signatures_do_not_give_an_owners_name_to_other_keys(scene):
    require_three_signatures(scene)
    scene.join("owner", "alice", folder="twin")
    owners = {**scene.words("mallory"), "alice": scene.request("twin").words}
    (item,) = scene.apply(operators=scene.words(*OPERATORS), owners=owners, classifications=["research", "medical"])
    scene.inbox("per").sign(item.digest, owners["alice"])
    scene.deliver("ch-1")
    twin = scene.request("twin").person[1]
    with scene.custodian("ch-1") as node:
        assert twin not in node.owners.all().values()
    scene.inbox("quinn").sign(item.digest, owners["alice"])
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert node.owners.all()["alice"] == twin


def test_members_with_fewer_signatures_do_not_count_as_a_file_either(scene):
    require_three_signatures(scene)
    (item,) = agree(scene, owners=["alice", "bob", "mallory"], classifications=["research", "medical"])

    def accepts_the_file():
        (scene.root / "ch-1/bulletins/members.json").write_bytes(scene.board.register.accepted[MEMBERS].envelope)
        with scene.custodian("ch-1") as node:
            return node.bulletins.digest(MEMBERS) == item.digest

    assert not accepts_the_file()
    scene.inbox("quinn").sign(item.digest)
    assert accepts_the_file()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("release", "by_admin"), [("0.2", False), ("present", False), ("present", True)])
def test_a_backup_brings_no_removed_owner_back(scene, release, by_admin):
    folder, sink, key = scene.root / "ch-1", io.BytesIO(), RecipientKey.generate()
    add_owner(folder / "owners", scene.request("bob").parts["public"])
    if by_admin:  # she stays in the operators' list
        (folder / "owners/mallory.json").unlink()
    with scene.custodian("ch-1") as node:
        if release == "0.2":  # only `joining.db` knew the list, and which files were from it
            with node.keystore.transaction():
                node.keystore.change("DELETE FROM bulletins WHERE kind = ?", MEMBERS)
            for file in (folder / "owners").iterdir():
                file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "request"}))
        write_backup(sink, node.keystore, node.config, [key.public], int(time.time()))
    pins = folder.rename(scene.root / "lost") / "operators.json"
    how = {"now": int(time.time()), "opslimit": 1, "memlimit": 8 << 10}
    address = scene.request("lost").custodian.address
    backup = io.BytesIO(sink.getvalue())
    restore(backup, key, folder, PASSPHRASE, load_operators(pins), pins.read_bytes(), address=address, **how)
    scene.join("custodian", "ch-1")
    agree(scene, owners=["alice", "mallory"] if by_admin else ["alice"], classifications=["research", "medical"])
    JoiningStore(folder).trust(scene.request("olga"), scene.board.register.roster.digest)
    scene.deliver("ch-1")
    assert owners_at(scene) == (["alice"] if release == "0.2" else ["alice", "bob"])


def test_each_signer_types_the_words_of_an_owner_with_other_keys(scene):
    scene.join("owner", "alice", folder="twin")
    owners = {"alice": scene.request("twin").words}
    *_, item = scene.apply(operators=scene.words(*OPERATORS), owners=owners)
    assert item.words_of == ("owner alice",)
    for words in ("", scene.request("alice").words):
        refused(Reason.DIGEST, scene.inbox("per").sign, item.digest, words)
    assert scene.inbox("per").sign(item.digest, owners["alice"]).state == "complete"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("entry", ["worker gpu-9", "owner carol"])
def test_another_members_entry_neither_takes_nor_keeps_an_owners_name(scene, entry):
    def lists(request, without=""):
        last = scene.board.register.accepted[MEMBERS]
        body = {name: each for name, each in last.body.items() if name != without} | {entry: request.digest}
        made = replace(last.content, version=last.version + 1, body=body, replaces=last.digest)
        scene.board.learn(sign_bulletin(made, [key_of(scene, "per"), key_of(scene, "quinn")]))
        scene.board.lie = lambda items: [*items, request.encode()]
        scene.deliver("ch-1")

    scene.join("owner", "alice", folder="twin")
    true, twin, mallory = map(scene.request, ("alice", "twin", "mallory"))
    lists(replace(true, ticket="0" * 64))
    lists(twin)
    lists(mallory, without="owner mallory")
    with scene.custodian("ch-1") as node:
        assert node.owners.identity("alice") == true.person[1]
        refused(Reason.UNKNOWN_OWNER, node.owners.identity, "mallory")


def test_the_drill_identity_cannot_have_an_owners_name(scene):
    true = scene.request("main")
    public = json.dumps(json.loads(true.parts["public"]) | {"name": "alice"}).encode()
    refused(Reason.MALFORMED, JoinRequest.parse, replace(true, parts={**true.parts, "public": public}).encode())


def test_the_drill_identity_cannot_be_an_owners(scene):
    true = scene.request("main")
    public = json.dumps(json.loads(scene.request("alice").parts["public"]) | {"name": "drill"}).encode()
    false = replace(true, parts={**true.parts, "public": public})
    scene.board.lie = lambda items: [*items, false.encode()]
    refused(Reason.CANARY, lambda: agree(scene, coordinator=false.words))


def with_keys_of_alice(scene):
    """Bob's request, with the public key of another owner."""
    true = scene.request("bob")
    public = json.dumps(json.loads(scene.request("alice").parts["public"]) | {"name": "bob"}).encode()
    false = replace(true, parts={**true.parts, "public": public})
    scene.board.lie = lambda items: [*items, false.encode()]
    return false


@pytest.mark.parametrize("others", [("alice", "mallory"), ("mallory",)], ids=["at once", "in its place"])
def test_no_operator_signs_a_second_name_for_an_identity(scene, others):
    false = with_keys_of_alice(scene)
    owners = scene.words(*others) | {"bob": false.words}
    refused(Reason.EXISTS, lambda: scene.apply(operators=scene.words(*OPERATORS), owners=owners))
    refused(Reason.EXISTS, scene.inbox("per").sign, false.digest, false.words)
    assert not scene.board.register.proposals


def test_a_list_that_has_an_identity_under_two_names_still_serves_and_changes(scene, monkeypatch):
    owners = scene.words("alice", "mallory") | {"bob": with_keys_of_alice(scene).words}
    with monkeypatch.context() as release_2:
        release_2.setattr("keyquorum.admin.proposals.items.OperatorView.require_one_name_each", Mock())
        for each in scene.apply(operators=scene.words(*OPERATORS), owners=owners):
            scene.inbox("per").sign(each.digest)
    del owners["mallory"]
    for each in scene.apply(operators=scene.words(*OPERATORS), owners=owners):
        scene.inbox("per").sign(each.digest)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "bob"]


# -- other clusters, other times ---------------------------------------------------------------------------------------


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "members", [{"cluster_id": "0" * 64}, {"cluster_id": ""}, {"issued_at": int(time.time()) + 100 * DAY}]
)
def test_no_member_believes_a_pilots_document_or_one_from_the_future(scene, members):
    true = scene.board.register.accepted[COORDINATORS_POLICY]
    made = replace(true.content, version=9, **members)
    envelope = sign_bulletin(made, [key_of(scene, "olga"), key_of(scene, "per")])
    assert scene.board.learn(envelope).accepted[COORDINATORS_POLICY].digest == true.digest
    scene.board.lie = lambda items: [*items, envelope]
    assert made.digest not in scene.inbox("quinn").view().documents
    if "issued_at" in members:
        refused(Reason.NOT_YET_VALID, scene.inbox("quinn").propose, Document.peek(envelope))
    else:
        shutil.copy(scene.root / "ch-1/roster.json", scene.root / "main")
        shutil.copy(scene.root / "ch-1/operators.json", scene.root / "main")
        (scene.root / "pilot.json").write_bytes(envelope)
        assert "cluster id" in scene.coordinator("install", scene.root / "pilot.json")


@pytest.mark.parametrize("cluster_id", ["0" * 64, ""])
def test_a_pilots_collateral_signer_is_refused(scene, cluster_id):
    roster, now, olga = scene.board.register.roster, int(time.time()), key_of(scene, "olga")
    body = json.loads(scene.request("olga").parts["public"])

    def bundle(of):
        made = Bulletin("demo", "collateral-signer", 1, now, now + DAY, body, cluster_id=of)
        return sign_bundle(CUSTODIANS, {}, sign_bulletin(made, [olga, key_of(scene, "per")]), olga, version=1, now=now)

    with scene.custodian("ch-1") as node:
        refused(Reason.BULLETIN, node.collateral.take, bundle(cluster_id))
        node.collateral.take(bundle(roster.cluster_id))
    if cluster_id:  # as the coordinator and workers open it
        refused(Reason.BULLETIN, open_bundle, bundle(cluster_id), Signers.of(roster), now)


# -- signing without the inbox -----------------------------------------------------------------------------------------


def test_offline_commands_find_the_id_and_the_predecessor_or_say_that_they_cannot(scene, tmp_path):
    def sign(key, *more):
        out = tmp_path / f"{len(list(tmp_path.iterdir()))}.json"
        arguments = ("research-open", "--cluster", "demo", "--version", 2, "--custodian", "ch-1", "--out", out)
        said = command(keyquorum.cli.build(), "policy", "sign", *arguments, "--operator-key", key, *more)
        made = peek_bulletin(out.read_bytes()) if out.exists() else None
        return said, made and (made.cluster_id, made.replaces)

    scene.inbox("olga").items()
    first, at_home = scene.board.register.accepted[CUSTODIANS_POLICY], scene.root / "olga/olga.key.json"
    alone, installed = shutil.copy(at_home, tmp_path), scene.root / "ch-1/bulletins"
    assert sign(at_home)[1] == (first.cluster_id, first.digest)
    assert sign(alone, "--replaces", installed / "policy.json")[1] == (first.cluster_id, first.digest)
    for more, expected, text in (
        ((), ("", ""), "no roster of demo was found"),
        (("--roster", scene.root / "olga/roster.json"), (first.cluster_id, ""), "names no predecessor"),
        (("--replaces", installed / "members.json"), None, "cannot replace this document"),
    ):
        said, made = sign(alone, *more)
        assert made == expected
        assert text in said


def test_changes_are_shown_in_words_and_ordinary_units():
    def shown(kind, body):
        return differences(None, Document.peek(sign_bulletin(Bulletin("demo", kind, 1, 0, 1, body), ())))[1:]

    entry = {"at": 86400, "reason": "left", "subject": "a" * 64, "target": "owner"}
    (line,) = shown("revocations", {"revoked": [entry], "lifted": []})
    assert re.fullmatch(f"\\+ owner {'a' * 64}: REVOKED since 1970-01-02.* UTC: left", line)
    age, grace = shown("reference-values", {"max_evidence_age": 90060, "tcb_grace": [{"until": 86400}]})
    assert age == "+ /max_evidence_age: 1 day 1 hour 1 minute"
    assert '"until": 1970-01-02' in grace


# -- what only looks as if it were in force ----------------------------------------------------------------------------


def test_a_proposed_revocation_is_not_called_done(scene, monkeypatch):
    held = HeldRevocations(None, (), lineage=Lineage(scene.board.register.roster.cluster_id))
    monkeypatch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: nullcontext(Mock(revocations=lambda: held)))
    scene.inbox("olga").view()
    for _ in range(2):
        assert "NOT IN FORCE YET" in scene.client(
            "olga", "revoke", "owner", "b" * 64, "--reason", "stolen", "--unknown"
        )


def test_a_cosigner_who_never_saw_an_owner_must_type_its_words(scene):
    scene.inbox("quinn").items()
    before = list(scene.board.truth.values())
    agree(scene, owners=["alice", "bob", "mallory"], classifications=["research", "medical"])
    scene.join("owner", "bob", folder="twin")
    twin, last = scene.request("twin"), scene.board.register.accepted[MEMBERS]
    made = replace(last.content, version=3, body={**last.body, "owner bob": twin.digest}, replaces=last.digest)
    envelope = sign_bulletin(made, [key_of(scene, "per")])
    scene.board.lie = lambda _: [*before, envelope]
    refused(Reason.DIGEST, scene.inbox("quinn").sign, made.digest)
