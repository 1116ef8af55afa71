"""Under a roster without a minimum cluster version, custodians take the list of members from the board alone."""

import json
import time
from dataclasses import replace

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_runtime.joining.dialogue import introduce
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.boards.founded import DAY, OPERATORS, agree, founded, key_of, owners_at, scene
from tests.support.boards.old_lifts import Lists
from tests.support.boards.thresholds import require_three_signatures
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("scene", ["older"], indirect=True)]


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


def test_owners_are_refused_when_the_list_has_expired(scene):
    members = scene.board.register.accepted[MEMBERS]
    brief = replace(members.content, version=2, expires_at=int(time.time()) + DAY)
    scene.board.learn(sign_bulletin(brief, [key_of(scene, "olga"), key_of(scene, "per")]))
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "mallory"]
    with scene.custodian("ch-1", clock=lambda: brief.expires_at) as node:
        refused(Reason.EXPIRED, node.owners.identity, "mallory")
        assert any("the members expired" in each for each in node.warnings())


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


def test_owner_files_of_release_0_2_come_under_the_list(scene):
    folder, memory = scene.root / "ch-1", JoiningStore(scene.root / "ch-1")
    added = {}
    for file in (folder / "owners").iterdir():
        owner = json.loads(file.read_text())
        added[owner.pop("request")] = owner["name"]
        file.write_text(json.dumps(owner))
    members = folder / "bulletins/members.json"
    memory.note(owners=json.dumps(added).encode(), members=members.read_bytes(), **{"added owners": b""})
    members.unlink()
    (folder / "owners/mallory.json").unlink()  # the custodian's own operator has removed this one
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert node.owners.all().keys() == node.owners.requests().keys() == {"alice", "drill"}


def test_the_roster_that_names_a_release_brings_every_document_into_the_ledger(scene):
    now, signers = int(time.time()), [key_of(scene, "olga"), key_of(scene, "per")]
    body = {"lifted": [], "revoked": [{"at": now, "reason": "left", "subject": "a" * 64, "target": "owner"}]}
    scene.deliver("de-1")
    with scene.custodian("de-1"):  # a custodian that never ran before the upgrade would wait for the others' word
        scene.board.learn(sign_bulletin(Bulletin("demo", "revocations", 1, now, now + 100 * DAY, body), signers))
    items = agree(scene, classifications=["research", "medical"], oldest_release="0.3")
    assert {each.kind for each in items} == {"roster", "policy", "revocations", MEMBERS}
    JoiningStore(scene.root / "de-1").trust(scene.request("olga"))
    scene.deliver("de-1")
    with scene.custodian("de-1") as node:
        assert node.revocations.current().find("owner", "a" * 64)
        assert node.owners.all().keys() == {"alice", "drill", "mallory"}


def test_a_custodian_that_joins_with_the_upgrade_takes_no_document_without_an_id(scene):
    now, signers = int(time.time()) - 3600, [key_of(scene, "olga"), key_of(scene, "per")]
    older = sign_bulletin(Bulletin("demo", "revocations", 1, now, now + DAY, {"lifted": [], "revoked": []}), signers)
    scene.join("custodian", "jp-1")
    introduce(Member(scene.root / "jp-1"), scene.inbox("olga").words)
    scene.board.lie = lambda items: [*items, older]
    waiting = Member(scene.root / "jp-1")
    waiting.look()
    waiting.learn()
    scene.board.lie = list
    custodians = scene.words("ch-1", "de-1", "is-1", "jp-1")
    agree(scene, oldest_release="0.3", custodians=custodians, classifications=["research", "medical"])
    scene.deliver("jp-1")
    with scene.custodian("jp-1") as node:
        refused(Reason.STALE, node.revocations.current)


def test_a_lift_from_before_the_upgrade_does_not_end_a_revocation_that_the_ledger_lacks(scene):
    lists = Lists(scene)
    lifted = lists.lift_and_revoke_in_secret()
    agree(scene, classifications=["research", "medical"], oldest_release="0.3")
    scene.deliver("ch-1")
    lists.require_that_only_a_new_lift_counts(lifted)
