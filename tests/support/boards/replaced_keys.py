"""The theft of an operator's key."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.admin.rosters.editing import change_roster
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card
from tests.support.boards.founded import DAY, OPERATORS, key_of


@pytest.fixture
def theft(scene):
    """The second roster gives ch-1 new keys. No profile has followed it yet."""
    scene.inbox("olga").view()
    first, now = scene.board.register.chain[0], int(time.time())
    scene.join("custodian", "ch-1", folder="new")
    second = change_roster(
        first.roster,
        issued_at=now,
        expires_at=now + 365 * DAY,
        cards=[scene.request("new").parts["card"]],
        signers=[key_of(scene, each) for each in OPERATORS[:2]],
    )
    with scene.custodian("ch-1") as node:
        stolen = node.keystore.identity()

    def card(at, **changes):
        return make_card(EnrolmentCard("demo", replace(first.roster.custodian("ch-1"), **changes), at), stolen)

    return SimpleNamespace(first=first, second=second, card=card, now=now, profile=scene.root / "olga" / "profile.toml")
