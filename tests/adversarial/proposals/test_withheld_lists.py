"""The coordinator withholds a signed list, or one operator chooses an early date."""

import time
from dataclasses import replace

import pytest

from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from tests.support.boards import founded as hidden
from tests.support.boards.founded import founded, key_of, scene
from tests.support.boards.hostile_operator import ALICE, JOB, SAME, post, stated, two_lists
from tests.support.boards.replaced_keys import theft
from tests.support.boards.revocations import in_use, run

__all__ = ["founded", "scene", "theft"]
pytestmark = pytest.mark.slow
BOTH = ("olga", "quinn")


def revoked(scene, patch):
    _, second = two_lists(scene)
    post(scene, second, *BOTH)
    entry = second.body["revoked"][0] | {"at": int(time.time()), "reason": "mistake"}
    lift = replace(second, version=3, replaces=second.digest, body={"revoked": [], "lifted": [entry]})
    stated(scene, patch)
    return second, lift


def test_a_list_that_follows_a_lift_says_so(scene, monkeypatch):
    second, lift = revoked(scene, monkeypatch)
    post(scene, lift, *BOTH)
    assert "excludes no reinstatement" in run(scene, monkeypatch, "quinn", second, BOTH, "owner", ALICE)
    (made,) = scene.board.register.proposals
    assert made.replaces == lift.digest


def test_the_next_list_keeps_the_own_proposal(scene, monkeypatch):
    real, second = two_lists(scene)
    stated(scene, monkeypatch)
    run(scene, monkeypatch, "quinn", real, BOTH, "owner", ALICE)
    kept = replace(second, body=real.body, issued_at=real.issued_at - 1000)
    said = run(scene, monkeypatch, "quinn", kept, ("olga", "per"), "job", JOB)
    (item,) = [e for e in scene.inbox("olga").items() if e.kind == "revocations"]
    scene.inbox("olga").sign(item.digest)
    now = in_use(scene)
    assert ALICE in said
    assert now.find("job", JOB)
    assert now.find("owner", ALICE)


def test_a_withheld_list_needs_no_more_signatures(scene, monkeypatch):
    real, second = two_lists(scene)
    stated(scene, monkeypatch)
    post(scene, second, *BOTH)
    assert "has enough signatures" in run(scene, monkeypatch, "quinn", real, BOTH, "owner", ALICE)


def test_a_plan_adopts_no_backdated_roster(scene):
    same = {"operators": scene.words(*hidden.OPERATORS), "log_url": "http://127.0.0.1:1/a", **SAME}
    first = scene.plan(**same)[0]
    scene.board.post(sign_roster(replace(first.roster, issued_at=1000), [key_of(scene, "per")]))
    assert scene.plan(**same)[0].issued_at >= first.issued_at


def test_the_next_list_keeps_a_withheld_revocation(scene, monkeypatch):
    real, second = two_lists(scene)
    stated(scene, monkeypatch)
    kept = post(scene, replace(second, issued_at=real.issued_at - 1000), *BOTH)  # drafted 17 minutes ago
    said = run(scene, monkeypatch, "quinn", real, BOTH, "job", JOB)
    (made,) = scene.board.register.proposals
    item = scene.inbox("olga").item(made.digest)
    scene.inbox("olga").sign(made.digest)
    scene.enter(*(sign_bulletin(each, [key_of(scene, name) for name in BOTH]) for each in (made.content, kept)))
    now = in_use(scene)
    assert ALICE in said
    assert ALICE in str(item.changes)
    assert now.find("job", JOB)
    assert now.find("owner", ALICE)


def test_rekey_signs_no_backdated_roster(scene, theft, monkeypatch):
    monkeypatch.setattr("keyquorum.cli.commands.rosters.rekey._look_ahead", lambda *_: [])
    monkeypatch.setattr("keyquorum.cli.commands.rosters.rekey._go_on", lambda *_, **__: None)
    second = replace(theft.second.roster, issued_at=0)
    (file := scene.root / "r2.json").write_bytes(sign_roster(second, [key_of(scene, "per")]))
    (card := scene.root / "card.json").write_bytes(scene.request("new").parts["card"])
    said = scene.client("olga", "rekey", card, "--roster", file, "--yes")
    assert "unusual dates" in said


def test_another_operator_is_told_what_its_list_leaves_out(scene, monkeypatch):
    real, second = two_lists(scene)
    stated(scene, monkeypatch)
    post(scene, replace(second, issued_at=real.issued_at - 1000), "olga", "per")
    said = run(scene, monkeypatch, "quinn", real, BOTH, "job", JOB)
    assert "leaves out" in said
    assert ALICE in said
    (made,) = scene.board.register.proposals
    assert ALICE not in str(made.body)
