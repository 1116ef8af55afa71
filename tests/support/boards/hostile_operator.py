"""Documents that one operator of three makes by hand."""

import time
from dataclasses import replace

from keyquorum.admin.proposals.custodians import SLOTS
from keyquorum_core.changes.statement import Question
from keyquorum_core.joining.documents import MEMBERS, Document
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_custodian.server.calls.statements import state
from tests.support.boards.founded import OPERATORS, agree, key_of

SAME = {"classifications": ["research", "medical"]}


def next_members(scene, **changes):
    last = scene.board.register.accepted[MEMBERS]
    return replace(last.content, **{"version": last.version + 1, "replaces": last.digest, **changes})


def next_roster(scene, **changes):
    old = scene.board.register.roster
    return replace(old, version=old.version + 1, previous=old.digest, first_roster=old.cluster_id, **changes)


def remove_per(scene):
    return scene.apply(operators=scene.words("olga", "quinn"), **SAME)


def rewrapped(pem):
    first, second, *rest = pem.splitlines()
    return "\n".join([first, second[:7], second[7:], *rest])


ALICE, JOB = "b" * 64, "a" * 26


def post(scene, made, *names):
    scene.board.post(sign_bulletin(made, [key_of(scene, each) for each in names]))
    return made


def two_lists(scene):
    """An empty list in force, and its unsigned successor that revokes alice."""
    body, now = {"revoked": [], "lifted": []}, int(time.time())
    real = next_members(scene, kind="revocations", version=1, replaces="", body=body, issued_at=now)
    post(scene, real, "olga", "quinn")
    scene.deliver("ch-1")
    entry = {"at": now, "reason": "hidden", "subject": ALICE, "target": "owner"}
    return real, replace(real, version=2, replaces=real.digest, body=body | {"revoked": [entry]})


def listed(scene, *owners):
    (item,) = agree(scene, owners=owners, **SAME)
    scene.enter_signed()
    return item.digest


def held_back(node):
    return state(node, Question("0" * 32)).held_back


def with_words(scene, owners, typed=""):
    (item,) = scene.apply(operators=scene.words(*OPERATORS), **SAME | {"owners": owners})
    scene.inbox("per").sign(item.digest, typed)
    scene.enter_signed()
    return item.digest


def stated(scene, monkeypatch):
    """Enters the signed changes. Inboxes then get the newest ones as ch-1 has judged them."""
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        newest = {slot: node.changes.newest(topic) for slot, topic in SLOTS.items()}
        found = {slot: Document.peek(each.content) for slot, each in newest.items() if each}
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.newest_changes", lambda *_: found)
    return found
