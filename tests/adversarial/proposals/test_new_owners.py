"""A list of members is not in force at a custodian before it has the keys of the list's owners."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from keyquorum.admin.proposals import custodians
from keyquorum_core.changes.agreement import HELD_BACK, ChangeOutcome, Confirmation
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_custodian.config import load_config
from keyquorum_custodian.trust import delivery
from tests.support.boards import founded as hidden
from tests.support.boards.founded import founded, owners_at, scene
from tests.support.boards.hostile_operator import SAME, held_back, listed

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def test_a_list_is_held_back_until_its_new_owner_is_served(scene):
    digest = listed(scene, "alice", "mallory", "bob")
    with scene.custodian("ch-1") as node:
        assert held_back(node) == (digest,)
        round_ = delivery.DocumentDelivery(node.config)
        round_.member.look()
        round_.install()
        assert held_back(node) == ()
        assert node.owners.identity("bob") == scene.request("bob").person[1]


def test_a_withheld_request_holds_the_list_back_but_not_its_removals(scene):
    digest, bob = listed(scene, "alice", "bob"), scene.request("bob").encode()
    scene.board.lie = lambda items: [each for each in items if each != bob]
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert held_back(node) == (digest,)
        assert any(each.endswith("other keys for them: bob") for each in node.warnings())
    assert owners_at(scene) == ["alice"]


def test_the_keys_of_a_names_earlier_holder_do_not_count(scene):
    scene.join("owner", "alice", folder="other")
    owners = {"alice": scene.request("other").words}
    (item,) = scene.apply(operators=scene.words(*hidden.OPERATORS), **SAME | {"owners": owners})
    scene.inbox("per").sign(item.digest, owners["alice"])
    scene.enter_signed()
    with scene.custodian("ch-1") as node:
        assert held_back(node) == (item.digest,)


def test_an_owner_that_the_admin_has_removed_is_not_awaited(scene):
    (scene.root / "ch-1" / "owners" / "alice.json").unlink()
    digest = listed(scene, "alice")
    with scene.custodian("ch-1") as node:
        assert (node.bulletins.digest(MEMBERS), held_back(node)) == (digest, ())


def test_a_new_list_ends_the_pause_between_two_looks_at_the_board(scene, monkeypatch):
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) > 1:
            raise KeyboardInterrupt
        listed(scene, "alice", "bob")
        assert owners_at(scene) == ["alice"]

    monkeypatch.setattr(delivery, "time", SimpleNamespace(time=time.time, monotonic=lambda: 0, sleep=sleep))
    with pytest.raises(KeyboardInterrupt):
        delivery._follow(delivery.DocumentDelivery(load_config(scene.root / "ch-1")), lambda: None, pytest.fail)
    assert owners_at(scene) == ["alice", "bob"]
    assert pauses[0] < 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("digest", "copied_at", "outcome", "ends_at"),
    [
        ("members", 3, ChangeOutcome.IN_FORCE, 3),
        ("members", 99, ChangeOutcome.DECIDED, 6),
        ("policy", 3, ChangeOutcome.DECIDED, 1),
    ],
)
def test_a_command_gives_custodians_some_seconds_to_copy_keys(monkeypatch, digest, copied_at, outcome, ends_at):
    asked = []
    statement = SimpleNamespace(topic=lambda _: SimpleNamespace(newest="members"))

    async def ask(*question, **_options):
        asked.append(question)  # each question takes a second
        return SimpleNamespace(statements=SimpleNamespace(valid={"ch-1": statement}))

    def stated(*_):
        waits = len(asked) < copied_at
        return (
            Confirmation(ChangeOutcome.DECIDED, {"ch-1": HELD_BACK})
            if waits
            else Confirmation(ChangeOutcome.IN_FORCE, {})
        )

    monkeypatch.setattr(custodians, "_ask", lambda _, read: asyncio.run(read(SimpleNamespace(ask=ask))))
    monkeypatch.setattr(custodians, "newest_outcome", stated)
    monkeypatch.setattr(custodians, "time", SimpleNamespace(monotonic=lambda: len(asked)))
    monkeypatch.setattr(custodians, "_PAUSE_SECONDS", 0)
    assert (custodians.outcomes(None, [digest], 10)[digest].outcome, len(asked)) == (outcome, ends_at)
