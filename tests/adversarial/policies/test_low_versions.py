"""One operator drafts a change with an old version and date. The ledger takes it, because it names its predecessor."""

from dataclasses import replace

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.boards.founded import agree, founded, key_of, owners_at, scene, stated_by
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def after(last, version, without=""):
    body = {name: each for name, each in last.body.items() if name != without}
    return replace(last, version=version, body=body, replaces=last.digest, expires_at=last.expires_at + 1)


@pytest.mark.parametrize(("entered", "versions"), [(True, [3]), (False, [2]), (False, [1, 2])])
def test_a_later_removal_does_not_pass_for_older_than_an_installed_file(scene, entered, versions):
    signers = [key_of(scene, "per"), key_of(scene, "quinn")]
    last = after(scene.board.register.accepted[MEMBERS].content, 2)
    scene.enter(sign_bulletin(last, signers))
    installed = after(last, 4 if entered else 3)
    with scene.custodian("ch-1") as node:  # by hand, while the coordinator is slow
        node.bulletins.accept(sign_bulletin(installed, signers))
    if entered:
        scene.enter(sign_bulletin(last := installed, signers))
    assert owners_at(scene) == ["alice", "mallory"]
    for version in versions:
        scene.enter(sign_bulletin(last := after(last, version, "owner mallory"), signers))
    with scene.custodian("ch-1") as node:
        assert last.digest in {digest for each in node.changes.held_back for digest in each()}
    assert owners_at(scene) == ["alice"]


@pytest.mark.parametrize("names_predecessor", [True, False])
def test_a_backdated_removal_restricts_beside_a_file_with_a_much_higher_version(scene, names_predecessor):
    signers, first = [key_of(scene, "per"), key_of(scene, "quinn")], scene.board.register.accepted[MEMBERS].content
    installed = replace(after(first, 100), replaces=first.digest if names_predecessor else "")
    installed = replace(installed, body={**first.body, "owner bob": scene.request("bob").digest})
    with scene.custodian("ch-1") as node:
        node.bulletins.accept(sign_bulletin(installed, signers))
        assert not node.bulletins.known(node.bulletins.kind_of(MEMBERS)).upcoming
    scene.enter(sign_bulletin(after(first, 2, "owner mallory"), signers))
    assert owners_at(scene) == ["alice"]


def test_an_inbox_signs_no_change_whose_version_does_not_rise(scene, monkeypatch):
    scene.inbox("quinn").items()
    before = list(scene.board.truth.values())
    agree(scene, owners=["alice", "bob", "mallory"], classifications=["research", "medical"])
    scene.deliver("ch-1")
    stated_by(scene, monkeypatch)
    last = scene.board.register.accepted[MEMBERS].content
    made = after(last, last.version, "owner mallory")
    envelope = sign_bulletin(made, [key_of(scene, "per")])
    scene.board.lie = lambda _: [*before, envelope]
    assert "version" in refused(Reason.ROLLBACK, scene.inbox("quinn").sign, made.digest).message
