"""One operator or the coordinator tries to get a signature or an approval for more than people have read."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.addons.console.rendering import render
from keyquorum.cli.commands.documents.bulletin import show_bulletin
from keyquorum.cli.commands.sharing.transfer import accept
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import RefusedError
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, Document
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from tests.support import policies
from tests.support.boards.founded import DAY, OPERATORS, agree, founded, key_of, owners_at, scene
from tests.support.boards.hostile_operator import next_members, post, stated
from tests.support.boards.misleading_documents import RULE, SAME, cosigned, edited_policy, in_use, permits

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow

SANCTIONS = "sanctions-list"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("twin", ["medic\u0430l", "medi\u034fcal", "medical\ufe0f"])
def test_a_policy_shows_letters_that_look_alike_or_are_invisible(scene, twin):
    """The change looks like an indentation, and permits simulated hardware."""
    simulated = {"classification": "medical", "to": policies.worker(development=True)}
    assert not permits(scene, **simulated)
    read = cosigned(scene, edited_policy(scene, RULE, "  " + RULE.replace("medical", twin)))
    assert permits(scene, **simulated)
    assert [twin in each for each in read] == [False, False]


def test_a_file_and_the_console_show_such_letters(scene, capsys):
    made = edited_policy(scene, '== "medical"', '== "medic\u0430l"')
    show_bulletin(made, None, as_json=False, body=True)
    decided = [SimpleNamespace(document=made, bundle=PolicyBundle.read(made.body))]
    page = render("policy", users=[], classifications=[], decided=decided, error=None, profile={"operator": 1}, now=0)
    assert ["medic\\u0430l" in each for each in (capsys.readouterr().out, page.body.decode())] == [True, True]


def test_a_policy_file_is_shown_line_by_line(scene, capsys):
    last = scene.board.register.last(CUSTODIANS_POLICY).content
    files = {"a.cedar": '// never:\rpermit (principal, action, resource);\npolicy file "b":'}
    capsys.readouterr()
    show_bulletin(replace(last, body={**last.body, "policies": files}), None, as_json=False, body=True)
    assert capsys.readouterr().out.splitlines()[-4:] == [
        'policy file "a.cedar":',
        "   1  // never:\\r",
        "   1  permit (principal, action, resource);",
        '   2  policy file "b":',
    ]


def test_an_heir_is_warned_of_a_false_identity_before_the_question(capsys):
    with pytest.raises(RefusedError, match="no terminal"):
        accept("alice", old_identity="a" * 64)
    assert "your own records" in capsys.readouterr().err


def test_a_rule_is_never_shown_as_a_comment(scene):
    rule = '@id("all") permit (principal, action, resource);'
    assert not permits(scene, classification="other")
    read = cosigned(scene, edited_policy(scene, "not this file.", f"not this file. Never write:\r{rule}"))
    assert permits(scene, classification="other")
    assert ["//" in line for each in read for line in each.split("\n") if rule in line] == [False, False]


def withheld_sanction(scene, monkeypatch, *, strips):
    """The list in force ends tomorrow. The coordinator has withheld its successor for an hour."""
    now = int(time.time())
    dates = {"issued_at": now - 3600, "expires_at": now + DAY}
    first = post(scene, next_members(scene, kind=SANCTIONS, body={"entries": []}, replaces="", **dates), "olga", "per")
    answer = stated(scene, monkeypatch)
    body = {"entries": [{"kind": "owner", "name": "mallory", "classes": []}]}
    post(scene, replace(first, version=3, replaces=first.digest, body=body), "olga", "per")
    if strips:
        stripped = sign_bulletin(first, [key_of(scene, "olga")])
        assert name_of(stripped).digest == first.digest  # the client checks only this
        answer[SANCTIONS] = Document.peek(stripped)
    return first


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strips", [False, True])
def test_apply_prolongs_only_what_the_file_describes(scene, monkeypatch, strips):
    first = withheld_sanction(scene, monkeypatch, strips=strips)
    for each in agree(scene, **SAME):
        scene.enter(scene.inbox("olga").view().documents[each.digest].envelope)
    assert in_use(scene, SANCTIONS).expires_at == first.expires_at


def test_a_repeated_apply_makes_one_successor(scene, monkeypatch):
    withheld_sanction(scene, monkeypatch, strips=True)
    file = {"operators": scene.words(*OPERATORS), "owners": scene.words("alice", "mallory"), **SAME}
    assert scene.apply(**file)[0].digest == scene.apply(**file)[0].digest


def test_a_cosigner_is_told_that_a_list_cancels_a_withheld_removal(scene, monkeypatch):
    stated(scene, monkeypatch)
    body = scene.board.members()
    del body["owner mallory"]
    post(scene, next_members(scene, body=body, issued_at=int(time.time()) - 3600), "olga", "per")
    bob = scene.request("bob")
    made = scene.inbox("olga").sign(bob.digest, bob.words)
    assert "It cancels members, version 2" in str(scene.inbox("per").item(made.digest).changes)


def test_a_review_shows_the_return_of_an_owner_whose_removal_it_has_approved(scene):
    """The coordinator shows the removal on the board, and gives ch-1 both leaves together."""
    scene.deliver("ch-1").choose("review")
    scene.board.lie = lambda items: [*items, scene.request("mallory").encode()]
    agree(scene, owners=["alice"], **SAME)
    delivery = scene.deliver("ch-1", enter=False)
    ((removal, _),) = delivery.waiting()
    delivery.approve(removal)
    scene.enter_signed()
    agree(scene, owners=["alice", "bob", "mallory"], **SAME)
    ((document, changes),) = scene.deliver("ch-1").waiting()
    delivery.approve(document)
    scene.deliver("ch-1")
    assert owners_at(scene) == ["alice", "bob", "mallory"]
    assert "+ owner mallory" in str(changes)
