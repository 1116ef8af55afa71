"""Operators have replaced a custodian's stolen keys. Its old card, offer or request must not bring them back."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.admin.rosters.certificates import CertificateOffers, fetch_offers
from keyquorum.cluster.profile import follow_profile, load_profile
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import peek_roster
from keyquorum_runtime.joining.memory import MEMORY
from keyquorum_runtime.tls.certificates import self_signed
from tests.support.board import Scene
from tests.support.boards import founded as hidden
from tests.support.boards.cards import Offering
from tests.support.boards.founded import DAY, OPERATORS, founded, scene
from tests.support.boards.replaced_keys import theft
from tests.support.ceremonies import refused

__all__ = ["founded", "scene", "theft"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("knows_first", [True, False])
def test_rekey_refuses_the_card_from_before(scene, theft, monkeypatch, knows_first):
    scene.board.post(theft.second.envelope)  # otherwise the command sends it, and waits for the custodians
    follow_profile(theft.profile, [theft.second.envelope])
    if not knows_first:
        (theft.profile.parent / "rosters" / "1.json").unlink()
    monkeypatch.setattr("keyquorum.cli.commands.rosters.rekey._look_ahead", lambda *_: [])
    (card := scene.root / "card.json").write_bytes(theft.card(theft.now if knows_first else theft.now - DAY))
    said = scene.client("olga", "rekey", card, "--yes")
    assert not (theft.profile.parent / "roster-3.json").exists()
    assert ("keys that were replaced" if knows_first else "older than") in said


def test_offers_count_only_for_the_roster_that_they_were_verified_with(scene, theft, monkeypatch):
    """The coordinator keeps the profile at the first roster, under which the thief's offer is valid."""
    client = Mock(profile=load_profile(theft.profile))
    client.certificate_offers.return_value = CertificateOffers((theft.card(theft.now),), "")
    monkeypatch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: nullcontext(client))
    (file := scene.root / "second.json").write_bytes(theft.second.envelope)
    signing = "--operator-key", theft.profile.parent / "olga.key.json", "--out", scene.root / "third.json"
    said = scene.client("olga", "roster", "change", file, "--certificates", *signing)
    assert not (scene.root / "third.json").exists()
    assert "roster follow" in said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("listed", ["ch-1", "new"])
def test_a_plan_brings_back_no_keys_from_before_the_operator_joined(scene, theft, listed):
    """cluster.yaml still has the first words of ch-1. The operator's chain begins with the second roster."""
    scene.inbox("olga")._member.board.post(theft.second.envelope)
    hidden.agree(scene, custodians=scene.words("ch-1", "de-1", "is-1") | {"ch-1": scene.request(listed).words})
    scene.inbox("olga").view()
    (theft.profile.parent / MEMORY).unlink()
    scene.join("operator", "olga", "--first")
    assert [each.version for each in scene.inbox("olga").view().register.chain] == [2]
    declared = {"operators": scene.words(*OPERATORS), "owners": scene.words("alice", "mallory")}
    old = scene.request("ch-1").encode()
    scene.board.lie = lambda items: [*items, old]
    assert [each for each in scene.plan(**declared) if each.kind == "roster"] == []
    scene.board.lie = lambda items: [each for each in (*items, old) if each != theft.first.envelope]
    assert "custodian ch-1" in refused(Reason.ROSTER, lambda: scene.plan(**declared)).message


def change(scene, *options):
    """What olga's ``roster change`` says about the successor of her roster. It writes ``next.json``."""
    home = scene.root / "olga"
    signing = "--operator-key", home / "olga.key.json", "--out", scene.root / "next.json"
    return scene.client("olga", "roster", "change", home / "roster.json", *options, *signing)


def test_a_dropped_custodian_does_not_stay_by_offering_a_certificate(scene, theft, monkeypatch):
    later = self_signed("demo", "custodian", "ch-1", now=theft.now + DAY).certificate.decode()
    offers = asyncio.run(fetch_offers(Offering(theft.card(theft.now, tls_certificate=later)), theft.first.roster))
    client = Mock(profile=load_profile(theft.profile), certificate_offers=lambda: offers)
    monkeypatch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: nullcontext(client))
    scene.join("custodian", "no-1")
    (card := scene.root / "card.json").write_bytes(scene.request("no-1").parts["card"])
    said = change(scene, "--drop", "ch-1", "--card", card, "--certificates")
    assert "ch-1" not in peek_roster((scene.root / "next.json").read_bytes()).quorum_of().ids
    assert "0 new TLS certificates" in said


def test_a_mistyped_operator_is_not_taken_for_removed(scene):
    scene.inbox("olga").view()
    said = change(scene, "--drop-operator", "pre")
    assert not (scene.root / "next.json").exists()
    assert "no such operator" in said


# -- cluster.yaml still has the words from before a theft --------------------------------------------------------------


def plan_of(scene, **declared):
    people = {"operators": scene.words(*OPERATORS), "owners": scene.words("alice", "mallory")}
    return {each.slot: each for each in scene.plan(**people | declared)}


def put_in_force(scene, **declared):
    for each in plan_of(scene, **declared).values():
        for name in OPERATORS[:2]:
            scene.inbox(name).propose(each)


def replace_keys(scene, role, name):
    """Gives the member new keys. The board goes on showing its first request."""
    old = scene.request(name).encode()
    if role == "coordinator":
        new = Scene(scene.root / "other").request("main")
        declared = {role: new.words}
    else:
        scene.join(role, name, folder="new")
        new, names = scene.request("new"), OPERATORS if role == "operator" else ("ch-1", "de-1", "is-1")
        declared = {f"{role}s": scene.words(*names) | {name: new.words}}
    scene.board.lie = lambda items: [*items, old, new.encode()]
    put_in_force(scene, **declared)


in_roster = pytest.mark.parametrize(("role", "name"), [("custodian", "ch-1"), ("operator", "quinn")])


@pytest.mark.sampled(1)
@in_roster
def test_a_plan_does_not_admit_the_replaced_request_again(scene, role, name, caplog):
    replace_keys(scene, role, name)
    assert plan_of(scene) == {}
    assert f"the fingerprint phrase of {role} {name}" in caplog.text


def test_nor_that_of_the_replaced_coordinator(scene):
    """It has the identity for drills, and the address for new members."""
    replace_keys(scene, "coordinator", "main")
    assert "replaced" in refused(Reason.ROSTER, plan_of, scene).message


@pytest.mark.sampled(1)
@in_roster
def test_a_member_that_has_left_does_not_return_with_replaced_keys(scene, role, name):
    replace_keys(scene, role, name)
    others = scene.words(*OPERATORS[:2]) if role == "operator" else scene.words("de-1", "is-1")
    put_in_force(scene, **{f"{role}s": others})
    assert "replaced" in refused(Reason.ROSTER, plan_of, scene).message
    assert "roster" in plan_of(scene, **{f"{role}s": others | {name: scene.request("new").words}})


def test_another_certificate_does_not_make_replaced_keys_new(scene, theft):
    scene.inbox("olga")._member.board.post(theft.second.envelope)
    later = self_signed("demo", "custodian", "ch-1", now=theft.now).certificate.decode()
    old = replace(scene.request("ch-1"), parts={"card": theft.card(theft.now, tls_certificate=later)})
    scene.board.lie = lambda items: [*items, old.encode()]
    assert "roster" not in plan_of(scene, custodians={"ch-1": old.words} | scene.words("de-1", "is-1"))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("role", "name"), [("coordinator", "main"), ("operator", "quinn")])
def test_a_plan_replaces_no_keys_while_an_earlier_roster_is_hidden(scene, role, name):
    scene.inbox("olga").view()
    first = scene.board.register.chain[0].envelope
    replace_keys(scene, role, name)
    (scene.root / "olga" / MEMORY).unlink()
    scene.join("operator", "olga", "--first")
    shown = scene.board.lie
    scene.board.lie = lambda items: [each for each in shown(items) if each != first]
    assert "may be from before" in refused(Reason.ROSTER, plan_of, scene).message
    # The command also knows the profile's own copy of the first roster.
    said = scene.client("olga", "cluster", "plan", scene.root / "cluster.yaml")
    assert "may be from before" not in said
    assert "roster, version 3" not in said
