"""Revocations that a restored custodian must keep."""

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.custodian import THREE
from tests.support.restores.custodians import offers
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transfers import Scene
from tests.support.scenes.transitions import FIVE


@pytest.fixture(params=[(THREE, 2), (FIVE, 3)], ids=["2of3", "3of5"])
def world(tmp_path, request):
    made = Scene(tmp_path / "cluster", *request.param)
    made.thief = made.hospital.identity.public.fingerprint
    enter(made.committee, *offers(made.committee))
    yield made
    made.committee.close()


def in_force(world, content):
    digest = peek_bulletin(content).digest
    return ask(world.committee, changes=[digest]).confirmation(digest, restricts=True).outcome is ChangeOutcome.IN_FORCE


def answer(world):
    world.passes(0)
    return world.asks(world.hospital)
