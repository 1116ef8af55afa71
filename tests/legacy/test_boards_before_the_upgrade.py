"""Operators sign documents on a board whose roster sets no minimum cluster version, or raises it."""

from contextlib import suppress
from dataclasses import replace

import pytest

from keyquorum_core.errors import RefusedError, StateError
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, MEMBERS, Document
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support import policies
from tests.support.boards.founded import OPERATORS, agree, founded, key_of, owners_at, scene
from tests.support.boards.hostile_operator import post, stated
from tests.support.boards.misleading_documents import (
    MACHINE,
    RULE,
    SAME,
    apply_after_an_outage,
    permits,
)

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow

BOTH = ["research", "medical"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("scene", ["older"], indirect=True)
@pytest.mark.parametrize("upgrade", [False, True])
def test_a_list_without_predecessor_needs_the_words_of_unseen_owners(scene, upgrade):
    scene.inbox("quinn").items()
    before = list(scene.board.truth.values())
    agree(scene, owners=["alice", "bob", "mallory"], classifications=BOTH, oldest_release="0.1")
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert node.owners.identity("bob") == scene.request("bob").person[1]
    last, shown = scene.board.register.accepted[MEMBERS], []
    if upgrade:
        roster, *_ = scene.plan(
            operators=scene.words(*OPERATORS),
            owners=scene.words("alice", "bob", "mallory"),
            classifications=BOTH,
            oldest_release="0.3",
        )
        scene.inbox("olga").propose(roster)
        scene.inbox("per").sign(roster.digest)
        shown = [scene.board.register.chain[-1].envelope]
    scene.join("owner", "bob", folder="twin")
    twin = scene.request("twin")
    made = replace(
        last.content,
        version=3,
        body={**last.body, "owner bob": twin.digest},
        cluster_id=scene.board.register.roster.cluster_id,
    )
    assert bool(made.cluster_id) == upgrade
    envelope = sign_bulletin(made, [key_of(scene, "per")])
    scene.board.lie = lambda _: [*before, *shown, envelope]
    quinn = scene.inbox("quinn")
    assert quinn.item(made.digest).words_of == ("owner bob",)
    with pytest.raises(RefusedError):
        quinn.sign(made.digest)


@pytest.mark.parametrize("scene", ["older"], indirect=True)
def test_signing_requests_after_an_upgrade_brings_no_removed_owner_back(scene, monkeypatch):
    quinn, mallory = scene.inbox("quinn"), scene.request("mallory").encode()
    quinn.items()
    scene.join("owner", "carl")
    before = list(scene.board.truth.values())
    agree(scene, owners=["alice"], oldest_release="0.1", **SAME)
    scene.deliver("ch-1")
    agree(scene, owners=["alice"], oldest_release="0.3", **SAME)
    roster = scene.board.register.chain[-1].envelope
    scene.board.lie = lambda _: [*before, roster, mallory]
    scene.enter(roster)
    scene.deliver("ch-1", enter=False)
    assert owners_at(scene) == ["alice"]
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.newest_changes", lambda *_: {})  # that is the truth
    monkeypatch.setattr(quinn._member.board, "post", lambda _: None)  # the coordinator only says OK
    with suppress(StateError):
        for request in map(scene.request, ("bob", "carl")):
            assert "mallory" not in str(quinn.item(request.digest).changes)
            quinn.sign(request.digest, request.words)
    if signed := quinn.view().pending(MEMBERS):
        by_per = Document.peek(sign_bulletin(signed.content, [key_of(scene, "per")]))
        scene.enter(signed.verified([scene.board.register.roster], [by_per]).envelope)
    scene.deliver("ch-1", enter=False)
    assert "mallory" not in owners_at(scene)


@pytest.mark.parametrize("scene", ["older"], indirect=True)
def test_a_wider_bundle_is_shown_in_full_before_the_upgrade_too(scene):
    simulated = {"classification": "medical", "to": policies.worker(development=True)}
    last = scene.board.register.last(CUSTODIANS_POLICY).content
    lax = {name: text.replace(RULE, "when { false }") for name, text in last.body["policies"].items()}
    wide = replace(last, version=3, body=last.body | {"policies": lax})
    post(scene, replace(wide, version=2, body=wide.body | {"custodians": ["is-1"]}), "olga", "per")
    scene.deliver("ch-1")
    assert not permits(scene, **simulated)
    read = scene.client("quinn", "sign", post(scene, wide, "per").digest)
    scene.deliver("ch-1")
    assert permits(scene, **simulated)
    assert "when { false }" in read


@pytest.mark.sampled(1)
@pytest.mark.parametrize("scene", ["older"], indirect=True)
@pytest.mark.parametrize("release", ["0.1", "0.3"])
def test_apply_ends_in_an_upgraded_cluster(scene, monkeypatch, release):
    """The file no longer describes the inventory from before the upgrade."""
    agree(scene, oldest_release="0.1", workers={"old": MACHINE}, **SAME)
    agree(scene, oldest_release=release, **SAME)
    in_ledger = stated(scene, monkeypatch) if release == "0.3" else {}
    assert "All documents are signed" in apply_after_an_outage(scene, monkeypatch, in_ledger)
