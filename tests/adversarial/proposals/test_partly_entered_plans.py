"""The coordinator enters only some documents of a plan, or delays an answer until the roster has changed."""

import asyncio
import json
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

import keyquorum.cli
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, Document
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.board import command
from tests.support.boards import founded as hidden
from tests.support.boards.founded import founded, scene
from tests.support.policies import ALLOW_ALL
from tests.support.rights.sessions import session_of
from tests.support.rights.successors import local

__all__ = ["founded", "local", "scene"]
pytestmark = pytest.mark.slow


def sign_policy(scene, *custodians):
    view, now = scene.inbox("olga").view(), int(time.time())
    body = PolicyBundle.make("custodian", custodians, {"all.cedar": ALLOW_ALL}).body()
    made = view.as_change(Bulletin("demo", "policy", view.next_version(CUSTODIANS_POLICY), now, now + 86400, body))
    item = scene.inbox("olga").propose(Document.peek(sign_bulletin(made, ())))
    scene.inbox("per").sign(item.digest)
    scene.enter_signed()


def test_a_plan_binds_a_returning_custodian_that_had_its_own_bundle(scene):
    for name in ("ch-1", "de-1", "is-1"):
        sign_policy(scene, name)
    scene.join("custodian", "no-1")
    others = scene.words("de-1", "is-1", "no-1")
    for classifications in ("", ["research"]):
        hidden.agree(scene, custodians=others, classifications=classifications)
        scene.enter_signed()
    strict = scene.board.register.accepted[CUSTODIANS_POLICY]
    scene.join("custodian", "ch-1", folder="new")
    JoiningStore(scene.root / "new").trust(scene.request("olga"))
    hidden.agree(scene, custodians=others | {"ch-1": scene.request("new").words}, classifications=["research"])
    scene.enter(scene.board.register.chain[-1].envelope)
    scene.deliver("new", enter=False)
    with scene.custodian("new") as node:
        assert node.policy.in_force()[0].bundle_version == strict.version


def test_a_plans_policy_can_be_analyzed_after_a_removal(scene, tmp_path):
    scene.join("custodian", "no-1")
    hidden.agree(scene, custodians=(others := scene.words("de-1", "is-1", "no-1")))
    (bundle := tmp_path / "policy.json").write_bytes(scene.board.register.accepted[CUSTODIANS_POLICY].envelope)
    rule = {"custodians": [{"id": each, "jurisdiction": each[:2].upper()} for each in others]}
    (quorum := tmp_path / "quorum.json").write_text(json.dumps(rule | {"quorum": {"at_least": 2}}))
    assert '"findings"' in command(keyquorum.cli.build(), "policy", "analyze", bundle, "--quorum", quorum, "--json")


def test_a_client_forgets_the_transfers_that_an_earlier_roster_has_stated(local):
    local.transfer()
    session = session_of(local, local.heir, local.recoverable)
    changes = session.changes("owner")

    async def delayed(topics, contents=False):
        reading = await changes.read(topics, contents=contents)
        session.change_profile(roster=replace(session.profile.roster))  # another process pins a roster meanwhile
        return reading

    assert asyncio.run(DataSetChanges(session, SimpleNamespace(read=delayed), local.heir)._inherited())
    assert not session.inherited
