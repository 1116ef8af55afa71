"""What `revoke` says of a listed subject. Commands, board and custodian are real; statements are stand-ins."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.operators import revocations
from keyquorum.cluster.profile import load_profile
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.adversarial.ledger import test_hidden_changes as hidden
from tests.adversarial.ledger.test_hidden_changes import key_of
from tests.adversarial.operators.test_one_hostile_operator import SAME
from tests.adversarial.operators.test_successors_of_void_documents import stated
from tests.adversarial.operators.test_unseen_and_void_documents import ALICE, JOB, post, two_lists

founded, scene = hidden.founded, hidden.scene


def run(scene, patch, who, newest, held, signers, *words):
    """The real command and fetch. Only the ledger's list ``newest`` is confirmed; the coordinator shows ``held``."""
    reading = Mock(content=lambda _: newest.envelope, statements=Mock(newest=lambda _: newest))
    patch.setattr(revocations, "Changes", lambda *_: Mock(ask=AsyncMock(return_value=reading)))
    patch.setattr(revocations, "_stated", lambda held, *_: held)
    patch.setattr(revocations.HeldRevocations, "is_confirmed", property(lambda x: x.document.digest == newest.digest))
    answer = pb.RevocationsState(document=sign_bulletin(held, [key_of(scene, each) for each in signers]))
    scene.inbox(who).view()
    profile = load_profile(scene.root / who / "profile.toml")
    client = Mock(
        revocations=lambda: asyncio.run(revocations.fetch(Mock(unary=AsyncMock(return_value=answer)), profile))
    )
    client.revoke.side_effect = UnavailableError(Reason.UNAVAILABLE, "the coordinator keeps the list")
    patch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: nullcontext(client))
    return scene.client(who, "revoke", *words, "--reason", "probe", "--unknown")


def in_use(scene):
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        return node.withdrawn.current()


@pytest.mark.parametrize("source", ["board", "lapsed"])
def test_an_entry_that_the_ledger_lacks_is_not_called_revoked(scene, monkeypatch, source):
    real, second = two_lists(scene)
    if source == "board":  # two lists raced, and the one with alice lost
        real = post(scene, replace(second, body=real.body), "olga", "quinn")
        scene.deliver("ch-1")
        post(scene, replace(second, version=3), "olga", "per")
        newest, held = stated(scene, monkeypatch)["revocations"], (real, ("olga", "quinn"))
        monkeypatch.setattr("keyquorum.admin.inbox.decisions.newest_changes", lambda *_: None)  # a dropped call
    else:  # the list with alice was withheld until per had left
        roster = scene.plan(operators=scene.words("olga", "quinn"), **SAME)[0]
        scene.inbox("quinn").sign(scene.inbox("olga").propose(roster).digest)
        newest, held = stated(scene, monkeypatch)["revocations"], (second, ("olga", "per"))
    monkeypatch.setattr("keyquorum.cli.operators.unentered_lists.sys", Mock())
    monkeypatch.setattr("typer.confirm", Mock(side_effect=[True]))
    said = run(scene, monkeypatch, "quinn", newest, *held, "owner", ALICE)
    assert "revoked already" not in said
    assert "NOT IN FORCE" in said
    assert not in_use(scene).find("owner", ALICE)


def test_a_proposal_is_not_said_to_exclude_a_lift(scene, monkeypatch):
    _, second = two_lists(scene)
    both = ("olga", "quinn")
    post(scene, second, *both)
    newest = stated(scene, monkeypatch)["revocations"]
    run(scene, monkeypatch, "quinn", newest, second, both, "job", JOB)
    (waiting,) = scene.board.register.proposals
    # The coordinator hides that olga has completed quinn's list, and the lift that olga and per sign after it.
    run(
        scene,
        monkeypatch,
        "olga",
        newest,
        waiting.content,
        both,
        "owner",
        ALICE,
        "--lift",
        "--operator-key",
        scene.root / "per/per.key.json",
        "--out",
        scene.root / "lift.json",
    )
    lift = (scene.root / "lift.json").read_bytes()
    said = run(scene, monkeypatch, "quinn", newest, second, both, "owner", ALICE)
    assert "repeat this command when the list is in force" in " ".join(said.split())
    assert [each.digest for each in scene.board.register.proposals] == [waiting.digest]
    assert scene.inbox("per").sign(waiting.digest).state == "complete"
    run(scene, monkeypatch, "quinn", stated(scene, monkeypatch)["revocations"], waiting.content, both, "owner", ALICE)
    (again,) = scene.board.register.proposals
    scene.inbox("per").sign(again.digest)
    scene.deliver("ch-1")
    scene.enter(lift)
    assert in_use(scene).find("owner", ALICE)


def test_revoke_after_own_list_on_its_way_can_be_signed(scene, monkeypatch):
    real, second = two_lists(scene)
    newest = stated(scene, monkeypatch)["revocations"]
    post(scene, second, "olga", "quinn")
    run(scene, monkeypatch, "quinn", newest, real, ("olga", "quinn"), "job", JOB)
    (made,) = scene.board.register.proposals
    assert made.replaces == second.digest
    assert scene.inbox("olga").sign(made.digest).state == "complete"
