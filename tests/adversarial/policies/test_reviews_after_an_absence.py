"""The admin and the policies of a custodian that was absent or restored keep their say."""

from contextlib import suppress

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.bed.operator_changes import operators_change
from tests.support.boards.reviews import complete, question, scene
from tests.support.ceremonies import Make, refused
from tests.support.policies import ALLOW_ALL
from tests.support.restores.custodians import ME, bring_back, restore
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import DAY, approve
from tests.support.vendor import inventory_json

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def test_an_absent_custodians_admin_sees_that_a_key_becomes_weaker(scene):
    committee, lax = scene.committee, KeyPolicy(recoverable=True)
    complete(Make(committee, committee.plan("key-2", policy=lax)))
    complete(Make.rotate(committee, "key-2", present=committee.ids[1:], policy=KeyPolicy()))
    weaker = Make.rotate(committee, "key-2", kind=CeremonyKind.GENERATE, policy=lax)
    assert "recoverable" in question(committee, committee.ids[1], weaker)
    assert "recoverable" in question(committee, ME, weaker)


def test_a_restored_custodian_does_not_call_an_existing_key_new(scene):
    committee = scene.committee
    backup = restoring.back_up(committee, ME)
    complete(Make(committee, committee.plan("key-2")))
    restore(scene, backup)
    assert "a new key" not in question(committee, ME, Make.rotate(committee, "key-2", kind=CeremonyKind.GENERATE))


def test_an_admin_sees_a_keys_policy_in_ordinary_units(scene):
    make = Make.rotate(scene.committee, "key-1", kind=CeremonyKind.GENERATE, policy=KeyPolicy(retain_seconds=3 * DAY))
    assert "3 d" in question(scene.committee, ME, make)


def test_an_absent_custodians_policy_sees_the_age_of_the_epoch_in_force(scene):
    committee = scene.committee
    complete(Make(committee, committee.plan("key-2")))
    young = '@id("young") forbid (principal, action == Action::"rotate", resource) when { resource.age_seconds < 60 };'
    bundle = PolicyBundle.make("custodian", committee.ids, {"a.cedar": ALLOW_ALL + young})
    enter(committee, operators_change(committee, "policy", bundle.body()))
    committee.clock.now += 100
    complete(Make.rotate(committee, "key-2", present=committee.ids[1:]))
    again = Make.rotate(committee, "key-2", kind=CeremonyKind.GENERATE)
    refused(Reason.POLICY, again.propose_one, committee.ids[1])
    refused(Reason.POLICY, again.propose_one, ME)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("decided", [True, False])
def test_a_custodian_that_has_returned_without_a_testimony_reviews_later_documents(scene, decided):
    committee = scene.committee
    bring_back(scene, restoring.back_up(committee, ME))
    node = scene.node
    nonce, _ = node.restoration.challenge()
    some = restoring.all_say(committee, ME, nonce, *committee.ids[2:])
    refused(Reason.RESTORED, node.restoration.vouch, nonce, some)
    approve(node, "return")
    node.restoration.vouch(nonce, some)
    DocumentReview(node.config).choose("review")
    committee.clock.now += 3600
    later = operators_change(committee, "inventory", inventory_json())
    enter(committee, later, cosigners=None if decided else committee.ids[:3])
    assert node.bulletins.digest("inventory") != peek_bulletin(later).digest
    with suppress(KeyquorumError):
        node.restoration.vouch(node.restoration.challenge()[0], [], [later])
    assert node.bulletins.digest("inventory") != peek_bulletin(later).digest, "accepted without a review"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("cause", ["\0\n\x7f\uffff", "\U0010ffff" * 5000], ids=["odd", "long"])
def test_the_cause_of_a_cancellation_spoils_no_backup(scene, cause):
    committee = scene.committee
    committee.nodes[ME].ceremonies.cancel(Make.rotate(committee, "key-1").share().id, cause)
    restore(scene, restoring.back_up(committee, ME))
