"""per and the coordinator choose a predecessor that is not what custodians use, so that a difference looks small."""

import time
from dataclasses import replace

import pytest

from keyquorum.admin.proposals.planning import _serves_as
from keyquorum.cli.commands.proposals import plan
from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, ROSTER, Document
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from tests.support import policies
from tests.support.boards.founded import DAY, founded, key_of, scene
from tests.support.boards.hostile_operator import next_members, next_roster, post, stated
from tests.support.boards.misleading_documents import RULE, cosigned, edited_policy, permits
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def revoke(scene, target, slot):
    last, now = scene.board.register.last(slot), int(time.time())
    body = {"revoked": [{"at": now, "reason": "unsafe", "subject": last.digest, "target": target}], "lifted": []}
    post(scene, next_members(scene, kind="revocations", version=1, replaces="", body=body), "olga", "per")
    return last


def renewed(last):
    return replace(last.content, version=last.version + 1, replaces=last.digest, expires_at=last.expires_at + DAY)


def test_new_dates_do_not_hide_the_return_of_a_revoked_policy(scene, monkeypatch):
    last = revoke(scene, "policy", CUSTODIANS_POLICY)
    stated(scene, monkeypatch)
    with scene.custodian("ch-1") as node:
        refused(Reason.REVOKED, node.gate.checks.require_policy)
    assert [each.digest for each in scene.inbox("quinn").items(everything=True) if each.revoked] == [last.digest]
    read = cosigned(scene, renewed(last))
    with scene.custodian("ch-1") as node:
        node.gate.checks.require_policy()
    assert ["is REVOKED" in each for each in read] == [True, True], read


def test_a_plan_warns_unless_it_replaces_a_revoked_policy(scene, monkeypatch):
    last = revoke(scene, "policy", CUSTODIANS_POLICY)
    stated(scene, monkeypatch)
    inbox = scene.inbox("quinn")
    monkeypatch.setattr(type(inbox), "outcomes", lambda *_, **__: {})
    for planned, warnings in (([], 1), ([last], 0)):
        monkeypatch.setattr(plan.output, "note", (notes := []).append)
        plan._unchanged(inbox, inbox.view(), planned)
        assert sum(f"revocations names {last.title}" in each for each in notes) == warnings


def test_new_dates_do_not_hide_the_return_of_a_revoked_roster(scene, monkeypatch):
    last = revoke(scene, "roster", ROSTER)
    stated(scene, monkeypatch)
    scene.deliver("ch-1").choose("review")
    made = next_roster(scene, expires_at=last.expires_at + DAY)
    scene.board.post(sign_roster(made, [key_of(scene, "per")]))
    in_inbox = scene.inbox("quinn").item(made.digest).changes
    scene.inbox("quinn").sign(made.digest)
    ((_, in_review),) = scene.deliver("ch-1").waiting()
    assert ["is REVOKED" in str(each) for each in (in_inbox, in_review)] == [True, True]


def test_an_inbox_says_that_it_could_miss_such_a_revocation(scene):
    made = post(scene, renewed(revoke(scene, "policy", CUSTODIANS_POLICY)), "per")
    withheld = scene.board.register.last("revocations").envelope
    scene.board.lie = lambda items: [each for each in items if each != withheld]
    assert "could be revoked" in str(scene.inbox("quinn").item(made.digest).changes)


def test_a_bundle_for_one_custodian_does_not_hide_new_rules_for_the_others(scene, monkeypatch):
    """olga has agreed that is-1 alone accepts simulated hardware. That is no quorum."""
    simulated = {"classification": "medical", "to": policies.worker(development=True)}
    lax = edited_policy(scene, RULE, "when { false }")
    alone = post(scene, replace(lax, body=lax.body | {"custodians": ["is-1"]}), "olga", "per")
    stated(scene, monkeypatch)
    assert not permits(scene, **simulated)
    read = cosigned(scene, replace(lax, version=3, replaces=alone.digest))
    assert permits(scene, **simulated)
    assert ["when { false }" in each for each in read] == [True, True], read[0]


def test_a_plan_adopts_no_twin_with_a_number_in_place_of_true():
    made = (Bulletin("demo", "inventory", 1, 1, 2, {"trusted": each}) for each in (True, True, 1))
    draft, same, twin = (Document.peek(sign_bulletin(each, ())) for each in made)
    assert [_serves_as(each, draft, 1) for each in (same, twin)] == [True, False]
