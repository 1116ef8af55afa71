"""One operator of three, per, tries to get a signature on what no one has seen, or to block with a void document."""

import time
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.revocations.lists import HeldRevocations
from keyquorum.admin.rosters import rekeying
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, MEMBERS
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.revocations import Revocations, check_follows
from tests.support.boards.founded import OPERATORS, agree, founded, key_of, scene, stated_by
from tests.support.boards.hostile_operator import ALICE, JOB, SAME, next_members, post, rewrapped, two_lists
from tests.support.boards.revocations import answer_at_a_terminal
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def hide(scene, first):
    """per supersedes its own proposal with one that has only other dates."""
    post(scene, first, "per")
    second = replace(first, version=first.version + 1, replaces=first.digest, expires_at=first.expires_at + 86400)
    return post(scene, second, "per")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("quorum", [True, False])
def test_a_proposal_is_never_the_base_of_a_difference(scene, monkeypatch, quorum):
    if quorum:
        stated_by(scene, monkeypatch)
    hide(scene, next_members(scene, body={**scene.board.members(), "worker x": "a" * 64}))
    (item,) = (each for each in scene.inbox("quinn").items() if each.kind == MEMBERS)
    assert any("You have not seen" in each for each in item.changes)
    assert any(each.startswith("+ worker x") for each in item.changes)


def test_admissions_and_plans_copy_no_unseen_list_silently(scene, monkeypatch):
    stated_by(scene, monkeypatch)
    body, bob = {**scene.board.members(), "worker x": "a" * 64}, scene.request("bob")
    post(scene, next_members(scene, body=body, issued_at=int(time.time())), "per", "quinn")
    refused(Reason.STATE, scene.inbox("olga").sign, bob.digest, bob.words)
    (planned,) = scene.plan(operators=scene.words(*OPERATORS), **SAME)
    assert any(each.startswith("+ worker x") for each in scene.inbox("olga").view().changes(planned))
    scene.deliver("ch-1")
    stated_by(scene, monkeypatch)
    assert scene.inbox("olga").sign(bob.digest, bob.words).state == "signed"


def revoke(scene, monkeypatch, real, at_coordinator):
    held = HeldRevocations(
        at_coordinator, (), lineage=Lineage(real.cluster_id, real), _in_ledger=Revocations.read(real)
    )
    monkeypatch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: nullcontext(Mock(revocations=lambda: held)))
    return scene.client("quinn", "revoke", "job", JOB, "--reason", "routine", "--unknown")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("holder", ["board", "coordinator"])
@pytest.mark.parametrize(
    "answers", [(), (False, False), (False, True), (True,)], ids=["script", "no", "cancel", "keep"]
)
def test_revoke_signs_a_void_lists_entries_only_after_a_yes(scene, monkeypatch, holder, answers):
    real, first = two_lists(scene)
    void = hide(scene, first)
    assert ALICE in scene.client("quinn", "sign", void.digest)
    if answers:
        answer_at_a_terminal(monkeypatch, *answers)
    said = revoke(scene, monkeypatch, real, real if holder == "board" else void)
    assert f"+ revoke owner {ALICE}" in said
    if not any(answers):
        assert "nothing was signed" in said
        assert not scene.inbox("quinn").view().signed("revocations")
        return
    (made,) = scene.board.register.proposals
    check_follows(Revocations.read(void), Revocations.read(made.content))  # as the coordinator does
    scene.inbox("olga").sign(made.digest)
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert node.revocations.current().find("job", JOB)
        assert bool(node.revocations.current().find("owner", ALICE)) == answers[0]


def test_revoke_follows_a_list_of_others_that_is_about_to_enter(scene, monkeypatch):
    real, first = two_lists(scene)
    post(scene, first, "olga", "per")
    assert f"+ revoke owner {ALICE}" in revoke(scene, monkeypatch, real, real)
    assert [each.replaces for each in scene.board.register.proposals] == [first.digest]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", [{"replaces": "a" * 64}, {"last_moment": 1}])
def test_a_void_version_far_ahead_can_be_followed(scene, monkeypatch, fault):
    last = scene.board.register.accepted[CUSTODIANS_POLICY]
    post(scene, replace(last.content, **{"version": 1001, "replaces": last.digest, **fault}), "per", "quinn")
    scene.deliver("ch-1")
    stated_by(scene, monkeypatch)
    (item,) = agree(scene, "quinn", **SAME)
    assert item.title == "policy of the custodians, version 1002"
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert node.changes.newest(Topic("policy")).digest == item.digest


def test_a_change_is_signed_only_before_its_last_moment(scene):
    late = post(scene, next_members(scene, last_moment=int(time.time()) - 5), "per")
    refused(Reason.EXPIRED, scene.inbox("quinn").sign, late.digest)
    timely = post(scene, replace(late, version=3, last_moment=late.last_moment + 600), "per")
    scene.inbox("quinn").sign(timely.digest)
    assert scene.board.register.accepted[MEMBERS].digest == timely.digest


def test_no_second_roster_is_signed_if_the_first_completes_after_the_plan(scene, monkeypatch):
    same = {"operators": scene.words(*OPERATORS), "owners": scene.words("alice", "mallory"), **SAME}
    scene.apply(log_url="http://127.0.0.1:1/a", **same)
    (first,) = scene.board.register.proposals
    (second,) = scene.plan(log_url="http://127.0.0.1:1/b", **same)
    scene.board.post(sign_roster(first.roster, [key_of(scene, "per")]))
    assert scene.inbox("olga").propose(first).state == "complete"
    monkeypatch.setattr(scene.board, "post", posted := Mock())
    refused(Reason.ROSTER, scene.inbox("olga").propose, second)
    posted.assert_not_called()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["other line breaks", "in a chain"])
def test_rekey_refuses_the_old_tls_key_in_any_form(scene, monkeypatch, form):
    roster = scene.board.register.roster
    scene.join("custodian", "ch-1", folder="renewed")
    old, new = roster.custodian("ch-1").tls_certificate, scene.request("renewed").custodian
    pem = rewrapped(old) if form == "other line breaks" else new.tls_certificate + old
    entry = Mock(wraps=new, tls_certificate=pem)
    entry.configure_mock(
        **{each: getattr(new, each) for each in ("id", "jurisdiction", "identity", "hpke", "witness_key")}
    )
    monkeypatch.setattr(rekeying, "open_card", Mock(return_value=Mock(custodian=entry)))
    assert refused(Reason.ROSTER, rekeying.open_change, b"", roster).actual == "the same TLS certificate"
