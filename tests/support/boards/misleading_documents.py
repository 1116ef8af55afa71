"""Documents that do something other than what the inbox shows."""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

from keyquorum_coordinator.board.hosting import _Delivery
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, Document
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.policy.bundle import policy_kind
from tests.support import policies
from tests.support.boards.founded import OPERATORS, key_of
from tests.support.boards.hostile_operator import next_members, post

SAME = {"classifications": ["research", "medical"]}
RULE = 'when { resource.classification == "medical" }\nunless { !principal.development }'


def in_use(scene, kind):
    scene.deliver("ch-1")
    found = peek_bulletin((scene.root / "ch-1/bulletins" / f"{kind}.json").read_bytes())
    with scene.custodian("ch-1") as node:
        assert node.bulletins.digest(kind) == found.digest
    return found


def permits(scene, **request):
    engine = policy_kind(policies.CUSTODIAN).read(in_use(scene, "policy"))
    return engine.decide_afresh(policies.release(**request))[0]


def edited_policy(scene, old, new):
    last = scene.board.register.last(CUSTODIANS_POLICY)
    files = dict(last.body["policies"])
    files["medical.cedar"] = files["medical.cedar"].replace(old, new)
    return replace(last.content, version=last.version + 1, replaces=last.digest, body={**last.body, "policies": files})


def cosigned(scene, made):
    """per proposes it. Returns what quinn and the admin of ch-1 have read before they agreed."""
    scene.deliver("ch-1").choose("review")
    post(scene, made, "per")
    in_inbox = scene.client("quinn", "sign", made.digest)
    delivery = scene.deliver("ch-1")
    ((document, in_review),) = delivery.waiting()
    delivery.approve(document)
    return in_inbox, "\n".join(in_review)


MACHINE = {"region": "eu", "hardware": {"sev-snp": ["ab" * 64]}}


def unchanged_file(scene):
    return {"operators": scene.words(*OPERATORS), "owners": scene.words("alice", "mallory"), **SAME}


def removal(scene):
    body = scene.board.members()
    del body["owner mallory"]
    return next_members(scene, body=body, issued_at=int(time.time()) - 3600)


def successor(scene, last, version):
    """quinn signed this while ``last`` was in force. per can complete it at any time."""
    made = replace(last.content, version=version, replaces=last.digest, expires_at=last.expires_at + 1)
    return Document.peek(sign_bulletin(made, [key_of(scene, "per"), key_of(scene, "quinn")]))


def hand_over(scene, document, *, decided=True):
    """Gives a document to an honest coordinator."""

    async def enter(envelope):
        scene.enter(envelope)

    async def settle(envelope):
        if not decided:
            raise UnavailableError(Reason.LEDGER_UNWITNESSED, "not yet")
        with scene.custodian("ch-1") as node:
            return node.changes.index_of(peek_bulletin(envelope).digest) is not None

    server = SimpleNamespace(changes=SimpleNamespace(enter=enter, settle=settle))
    with suppress(KeyquorumError):
        asyncio.run(_Delivery(scene.board)._deliver(document, server))


def apply_after_an_outage(scene, monkeypatch, in_ledger):
    """Custodians answer only after the plan. The command stops after its first look."""
    newest = {each.digest for each in (*in_ledger.values(), *scene.board.register.chain)}

    def outcomes(profile, digests, *_, absent=(), **__):
        holds = {each: each in newest for each in digests} | {each: each not in in_ledger for each in absent}
        return {
            each: Confirmation(ChangeOutcome.IN_FORCE if holds[each] else ChangeOutcome.UNKNOWN, {}) for each in holds
        }

    def once(missing):
        if text := missing():
            raise SystemExit(f"Waiting: {text}")

    answers = iter([None])
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.newest_changes", lambda *_: next(answers, in_ledger))
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.outcomes", outcomes)
    monkeypatch.setattr("keyquorum.admin.proposals.inbox._ASK_AGAIN_SECONDS", 0)
    monkeypatch.setattr(
        "keyquorum.admin.proposals.completion.as_operator", lambda *_: Mock(custodians=[], keys=[], verified=False)
    )
    monkeypatch.setattr("keyquorum_runtime.joining.dialogue.wait_for", once)
    return scene.client("olga", "cluster", "apply", scene.root / "cluster.yaml", "--wait")
