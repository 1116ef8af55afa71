"""A grant of release 0.2 stays revoked, and a later grant replaces it whatever their dates are."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from tests.support.bed.clock import START
from tests.support.bed.committee import change_roster
from tests.support.ceremonies import refused
from tests.support.legacy.older_grants import scene
from tests.support.logs.revocations import Coordinator
from tests.support.scenes.changes import show
from tests.support.scenes.transitions import enter_offers

__all__ = ["scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("back", [0, 1])
def test_an_early_date_keeps_no_grant_of_release_2_alive(scene, back):
    narrow = scene.new_grant(issued_at=START - back, outputs={"n": 1})
    assert asyncio.run(Coordinator(scene.committee).listing(scene.hospital).grant(scene.header, Grant.peek(narrow)))[0]
    scene.refuses_grant(scene.old, "REVOKED")


def test_a_date_ahead_keeps_no_grant_of_release_2_alive(scene):
    wide = replace(Grant.peek(scene.old), issued_at=int(scene.committee.clock()) + 120).sign(scene.hospital.identity)
    scene.serves(wide)
    asyncio.run(Coordinator(scene.committee).listing(scene.hospital).grant(scene.header, Grant.peek(scene.new_grant())))
    scene.refuses_grant(wide, "REVOKED")


def test_a_repeated_grant_names_only_the_unlisted_ones_that_have_ended(scene):
    def replaced(*known):
        listing = Coordinator(scene.committee).listing(scene.hospital)
        return asyncio.run(listing.grant(scene.header, narrow, known=[Grant.peek(each) for each in known]))[1]

    narrow, old = Grant.peek(scene.new_grant(not_after=START + 9999)), Grant.peek(scene.old).id
    assert replaced(scene.old) == (old,)
    scene.committee.clock.now += 130
    show(scene.committee)
    scene.reopened()
    wide = scene.grant(issued_at=int(scene.committee.clock()), not_after=START + 9999)
    assert replaced(scene.old, wide) == (old,)
    scene.serves(wide)


def test_new_custodians_refuse_a_grant_that_was_revoked_before_the_upgrade(scene):
    committee = scene.committee
    enter_offers(committee, *committee.ids)
    change_roster(committee, add=("jp-1", "JP"), rule={"at_least": 3})
    for node in committee.nodes.values():
        rights = node.gate.checks.rights
        refused(Reason.REVOKED, rights.require_grant, scene.header, Grant.peek(scene.old_revoked), committee.clock.now)
