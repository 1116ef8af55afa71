"""per or a stranger tries to close the inbox, or to keep a removal or a refusal out of it."""

import asyncio
import subprocess
import sys
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.proposals import custodians
from keyquorum_core.joining.documents import MEMBERS, Document
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_runtime.joining.differences import NOT_SHOWABLE, differences, removals
from tests.support.board import PASSPHRASE
from tests.support.boards.founded import founded, key_of, scene, stated_by
from tests.support.boards.hostile_operator import next_members, post, two_lists

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def document(body):
    return Document.peek(sign_bulletin(Bulletin("demo", "x", 1, 0, 1, body), ()))


def test_a_proposal_above_the_budget_is_listed_and_can_only_be_refused(scene):
    body, bob = {"k" * 250_000: {f"{n:x}": 0 for n in range(8_000)}}, scene.request("bob")
    made = post(scene, replace(two_lists(scene)[1], body=body), "per")
    code = f"""
import resource
from pathlib import Path
from keyquorum.admin.proposals import Inbox
from keyquorum_core.errors import RefusedError
inbox = Inbox(Path({str(scene.root / "quinn/profile.toml")!r}), {PASSPHRASE!r})
resource.setrlimit(resource.RLIMIT_DATA, (900 << 20,) * 2)
(item,) = (each for each in inbox.items() if not each.showable)
print(*item.signed_by)
try:
    inbox.sign(item.digest)
except RefusedError as error:
    print(error.reason.name)
inbox.refuse(item.digest, "no")
print(inbox.sign({bob.digest!r}, {bob.words!r}).state)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.split() == ["per", "TOO_LARGE", "signed"], done.stderr
    assert scene.board.register.refusals(made.digest) == {"quinn": "no"}


def test_a_small_document_has_a_small_budget_and_can_be_replaced():
    bad, good = document({"k" * 1000: {str(n): 0 for n in range(1000)}}), document({"a": 1})
    assert differences(good, bad) == (NOT_SHOWABLE,)
    assert differences(bad, good) == (*removals(bad, good), *differences(None, good))


def test_chosen_values_take_little_time_and_hide_nothing():
    old = [str(n) for n in range(20_000)]
    new = [each if n % 2 else f"x{n}" for n, each in enumerate(old)]
    before, after = document({"a": "\n".join(old)}), document({"a": "\n".join(new), "k" * 100_000: [1] * 20_000})
    start = time.process_time()
    lines = differences(before, after)
    assert time.process_time() - start < 5
    assert [each[4:] for each in lines if each[:4] in ("-   ", "    ")] == old
    assert [each[4:] for each in lines if each[:4] in ("+   ", "    ")] == new


def test_a_large_honest_document_shows_exactly_its_changes():
    machines = [{"name": f"gpu-{n}", "hardware": {"tpm2": [f"{n:064x}"]}} for n in range(24_000)]
    before = document({"machines": machines})
    del machines[::240]
    signs = [each[0] for each in differences(before, document({"machines": machines}))]
    assert (signs.count("-"), signs.count("+")) == (100, 0)
    assert len(differences(None, before)) == 24_002


@pytest.mark.sampled(1)
@pytest.mark.parametrize("signers", [("olga", "per"), ("per",)], ids=["complete", "proposed"])
def test_a_document_in_full_shows_what_it_lacks(scene, monkeypatch, signers):
    stated_by(scene, monkeypatch)
    body = scene.board.members()
    del body["owner alice"]
    unseen = post(scene, next_members(scene, body=body | {"worker x": "a" * 64}, issued_at=int(time.time())), *signers)
    made = post(scene, replace(unseen, version=3, replaces=unseen.digest, body=body), "per")
    assert [each.partition(":")[0] for each in scene.inbox("quinn").item(made.digest).changes[-4:]] == [
        "  Compared with members, version 1, it lacks",
        "- owner alice",
        "  Compared with members, version 2, it lacks",
        "- worker x",
    ]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lost", [False, True], ids=["removed", "lost"])
def test_a_refused_request_returns_with_its_refusal(scene, lost):
    bob = scene.request("bob")
    scene.inbox("olga").refuse(bob.digest, "impostor")
    if lost:
        scene.board.memory.forget(bob)
    else:
        scene.board.withdraw_links()
    assert not scene.board.learn().proposals
    scene.inbox("olga").items()
    scene.board.post(bob.encode())
    if lost:
        scene.inbox("olga").items()
    assert scene.inbox("quinn").item(bob.digest).refusals == ("olga: impostor",)


def test_a_padded_envelope_in_the_ledger_is_read(scene, monkeypatch):
    made = next_members(scene)
    padded = sign_bulletin(made, [key_of(scene, "olga"), key_of(scene, "per")]) + b" " * (5 << 20)
    changes = Mock(ask=AsyncMock(return_value=Mock(content=lambda _: padded)))
    monkeypatch.setattr(custodians, "_ask", lambda _, read: asyncio.run(read(changes)))
    found = scene.inbox("quinn").view().in_ledger[MEMBERS]
    assert (found.digest, len(found.signers)) == (made.digest, 2)
