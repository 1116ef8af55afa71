"""What can stop a custodian's word for a transfer, at each step of the waiting period."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.revocations import NOTHING, Revocation
from tests.support.boards.by_hand import fresh
from tests.support.ceremonies import refused
from tests.support.rights.transfers import scene, template

__all__ = ["scene", "template"]


def announced(scene, *given, **named):
    """A transfer that its heir has accepted, and that passes each step so far."""
    change, vouching = peek_bulletin(scene.announce(*given, **named)), scene.node.vouching
    for step in (vouching.check_begin, vouching.check_continue, vouching.check_end):
        step(change)
    return change


@pytest.mark.parametrize("step", ["check_continue", "check_end"])
def test_a_name_that_gets_another_owner_meanwhile_is_not_passed_on(scene, step):
    change = announced(scene)
    scene.admit("hospital")
    error = refused(Reason.UNKNOWN_OWNER, getattr(scene.node.vouching, step), change)
    assert error.message == "hospital has another identity"


@pytest.mark.parametrize("step", ["check_begin", "check_continue"])
def test_a_former_owner_gives_no_name_away_whose_present_request_is_withheld(scene, step):
    dora = scene.admit("dora")
    change = announced(scene, dora, name="dora")
    scene.joins(fresh(scene), hidden_from=scene.committee.ids)
    scene.node.vouching.require_credible = Mock()  # the list can also have ended her file
    scene.node.vouching.require_no_third = Mock()
    error = refused(Reason.UNKNOWN_OWNER, getattr(scene.node.vouching, step), change)
    assert error.message == "the last listed dora may be another identity"


@pytest.mark.parametrize("who", ["hospital", "bob"])
def test_a_revocation_that_only_this_custodian_has_stops_its_word(scene, who):
    change, subject = announced(scene), getattr(scene, who).identity.public.fingerprint
    revoked = {("owner", subject): Revocation(target="owner", subject=subject, at=0, reason="stolen")}
    scene.node.vouching._revocations = lambda: replace(NOTHING, revoked=revoked)
    assert refused(Reason.REVOKED, scene.node.vouching.check_end, change).actual.startswith(subject)


def test_no_word_is_given_after_the_list_of_members_has_expired(scene):
    scene.member("aa")
    change = announced(scene)
    scene.passes(10_000)
    refused(Reason.EXPIRED, scene.node.vouching.check_end, change)


def test_the_operators_of_the_installed_roster_must_have_signed_their_transfer(scene):
    change, sources = announced(scene, by_operators=True), scene.node.sources
    others = tuple(replace(each, identity=Identity.generate().public) for each in sources.roster.operators)
    sources.roster, sources._built = replace(sources.roster, operators=others), None
    refused(Reason.SIGNATURE, scene.node.vouching.check_end, change)


def test_an_heir_waits_for_its_file_only_after_a_decided_transfer(scene):
    heir = replace(scene.hospital, identity=Identity.generate())
    scene.miss_decisions()
    scene.transfer(heir=heir)
    refused(Reason.LEDGER_UNWITNESSED, scene.node.control.awaits_file, "hospital", heir.identity.public)
