"""A question shows what it asks about, and `cluster apply --wait` ends exactly when the file is in force."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import keyquorum_custodian.cli
from keyquorum.admin.proposals import completion
from keyquorum.cluster.profile import follow_profile
from keyquorum.sharing.transfers import TransferMethods
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.names import read_aloud
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import Operator
from tests.support.board import PASSPHRASE, command
from tests.support.boards.founded import agree, founded, scene
from tests.support.boards.hostile_operator import post, stated
from tests.support.boards.misleading_documents import MACHINE, SAME, apply_after_an_outage, removal, unchanged_file
from tests.support.boards.replaced_keys import theft
from tests.support.rights import sessions as unwanted
from tests.support.rights.sessions import scene as owners
from tests.support.scenes.changes import enter, signed_statements
from tests.support.scenes.transfers import PERIOD

__all__ = ["founded", "owners", "scene", "theft"]
pytestmark = pytest.mark.slow

TERMINAL = Mock(stdin=Mock(isatty=lambda: True))


@pytest.mark.parametrize("has_inventory", [False, True])
def test_apply_notices_a_first_inventory_that_an_outage_has_hidden(scene, monkeypatch, has_inventory):
    (first,) = scene.plan(**unchanged_file(scene), workers={"unwanted": MACHINE})
    assert not scene.plan(**unchanged_file(scene), workers={})
    old = list(scene.board.truth.values())
    for name in ("per", "quinn") if has_inventory else ():
        scene.inbox(name).propose(first)
    in_ledger = stated(scene, monkeypatch)
    assert ("inventory" in in_ledger) == has_inventory
    scene.board.lie = lambda _: old
    said = apply_after_an_outage(scene, monkeypatch, in_ledger)
    assert ("All documents are signed" in said, "ROLLBACK" in said) == (not has_inventory, has_inventory), said


def test_apply_waits_for_a_list_that_an_outage_has_delayed(scene, monkeypatch):
    in_ledger = stated(scene, monkeypatch)
    post(scene, removal(scene), "olga", "per")
    scene.plan(**unchanged_file(scene) | {"owners": scene.words("alice")})
    assert "Waiting: the custodians' decision on members" in apply_after_an_outage(scene, monkeypatch, in_ledger)


def test_apply_without_yes_notices_a_key_that_an_outage_has_hidden(scene, monkeypatch):
    agree(scene, quorum=3, **SAME)
    monkeypatch.setattr(completion, "planned_steps", lambda *_: [])
    monkeypatch.setattr(completion, "key_steps", lambda *_: [completion.KeyStep("demo", "rotate", 1)])
    monkeypatch.setattr(completion, "_late", lambda *_: [])
    assert "NOT FINISHED. Waiting: your --yes" in apply_after_an_outage(scene, monkeypatch, stated(scene, monkeypatch))


def rekey_with_json(scene, monkeypatch):
    monkeypatch.setattr("keyquorum.cli.commands.rosters.rekey._look_ahead", lambda *_: [])
    monkeypatch.setattr("keyquorum.cli.commands.rosters.rekey._go_on", lambda *_, **__: None)
    monkeypatch.setattr("keyquorum.cli.commands.rosters.rekey.sys", TERMINAL)
    (card := scene.root / "card.json").write_bytes(scene.request("new").parts["card"])
    return scene.client("olga", "rekey", card, "--json")


def test_rekey_with_json_shows_the_fingerprint_that_it_asks_about(scene, theft, monkeypatch):
    shown, _ = rekey_with_json(scene, monkeypatch).split("Is the fingerprint the same?")
    assert read_aloud(scene.request("new").custodian.identity.fingerprint) in shown


def test_rekey_with_json_says_since_when_the_roster_has_the_keys(scene, theft, monkeypatch):
    """The card could be from an earlier change, before the folder was copied."""
    scene.board.post(theft.second.envelope)  # otherwise the command sends it, and waits for the custodians
    follow_profile(theft.profile, [theft.second.envelope])
    assert f'"issued_at": {theft.now}' in rekey_with_json(scene, monkeypatch)


def test_a_recovery_with_json_shows_the_operators_that_it_asks_about(scene, monkeypatch):
    now, eve = scene.board.register.roster, Identity.generate()
    made = replace(now, version=2, previous=now.digest, first_roster=now.cluster_id)
    made = replace(made, operators=(Operator("eve", eve.public),), operator_threshold=1)
    (file := scene.root / "new.json").write_bytes(sign_roster(made, [eve]))
    (secret := scene.root / "passphrase").touch(0o600)
    secret.write_text(PASSPHRASE)
    monkeypatch.setattr("keyquorum_custodian.cli.approvals.sys", TERMINAL)
    options = "--dir", scene.root / "ch-1", "--offline", "--passphrase-file", secret, "--json"
    said = command(keyquorum_custodian.cli.app, "operators", "announce", file, *options)
    shown, _ = said.split("Announce these operators?")
    assert eve.public.fingerprint in shown


async def test_an_heir_is_warned_of_an_invented_identity(owners, caplog):
    committee, invented = owners.committee, Identity.generate()
    value = OwnerTransfer("hospital", invented.public, "bob", owners.bob.identity.public.fingerprint)
    now = int(committee.clock())
    enter(committee, sign_bulletin(value.change(committee.roster, now, "", now + 600), [invented]))
    session = unwanted.session_of(owners, owners.bob, owners.header)
    changes = session.changes("owner")

    async def about_owner(name):
        question = Question("0" * 32, (), (), "", owner=name)
        signed = signed_statements(committee, question, None)
        return SimpleNamespace(statements=LedgerStatements(committee.roster, question, signed, {}))

    changes.about_owner, session.changes = about_owner, lambda _: changes
    found = await TransferMethods(session).transfer_accept("hospital", old_identity=invented.public.fingerprint)
    owners.passes(2 * PERIOD)
    assert (found.accepted, owners.offers()) == (True, [])
    assert "no quorum confirms" in caplog.text
