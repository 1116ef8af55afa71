"""A custodian's admin and policies judge a ceremony by what is in force now."""

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.owners import Notice
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.policy.bundle import PolicyBundle
from tests.support.bed.operator_changes import operators_change
from tests.support.boards.reviews import complete, question, scene
from tests.support.ceremonies import Destroy, Make, Rebuild, refused
from tests.support.policies import ALLOW_ALL
from tests.support.restores.custodians import ME, restore
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.transitions import DAY, asked, knowing_decided, next_roster, vouch

__all__ = ["scene"]
pytestmark = pytest.mark.slow

REGISTERED = "! still registered: 1 file of alice"


def registration(committee):
    owner = committee.owner.identity
    said = DataNotice("demo", "key-1", 1, "alice", int(committee.clock()) * 1000, REGISTER, ("ab" * 32,))
    return owners_change(committee, owner, Notice(owner="alice", identity=owner.public, notice=said), replaces="")


def shown(committee, name):
    (request,) = asked(committee.nodes[name], "destroy")
    return "\n".join(request.difference)


def test_admins_see_a_registration_that_was_delayed_until_they_were_asked(scene):
    committee = scene.committee
    delayed, destroy = registration(committee), Destroy(committee, "key-1", 1)
    for name in committee.ids:
        refused(Reason.APPROVAL, destroy.propose_one, name)
    enter(committee, delayed)
    assert knowing_decided(committee, delayed) == set(committee.ids)
    assert [name for name in committee.ids if REGISTERED in shown(committee, name)] == list(committee.ids)


@pytest.mark.quick
def test_the_admin_of_a_custodian_that_is_cut_off_is_warned(scene):
    committee = scene.committee
    enter(committee, registration(committee), names=committee.ids[1:], cosigners=committee.ids[1:])
    committee.clock.now += 2 * DAY
    refused(Reason.APPROVAL, Destroy(committee, "key-1", 1).propose_one, ME)
    assert "can lack registrations" in shown(committee, ME)
    show(committee)
    assert REGISTERED in shown(committee, ME)


def test_an_admin_sees_seeds_that_were_repaired_after_the_question(scene):
    committee = scene.committee
    complete(Make.rotate(committee, "key-1", present=committee.ids[1:]))
    refused(Reason.APPROVAL, Destroy(committee, "key-1", 2).propose_one, ME)
    Rebuild(committee, "key-1", 2, ME).restore()
    assert "epoch 2: active" in shown(committee, ME)


def test_a_restored_custodians_policy_judges_a_newcomer_to_a_key_that_it_lacks(scene):
    committee = scene.committee
    backup = restoring.back_up(committee, ME)
    complete(Make(committee, committee.plan("key-2")))
    restore(scene, backup)
    rule = '@id("us") forbid (principal is Custodian, action == Action::"enrol", resource)'
    rule += ' when { principal.jurisdiction == "US" };'
    enter(
        committee,
        operators_change(
            committee, "policy", PolicyBundle.make("custodian", [ME], {"a.cedar": ALLOW_ALL + rule}).body()
        ),
    )
    next_roster(committee, add=("us-1", "US"))
    vouch(committee)
    refused(Reason.POLICY, Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE).propose_one, ME)
    refused(Reason.POLICY, Make.rotate(committee, "key-2", kind=CeremonyKind.GENERATE).propose_one, ME)


def test_an_admin_sees_the_fingerprint_of_each_new_holder(scene):
    committee = scene.committee
    next_roster(committee, add=("us-1", "US"))
    vouch(committee)
    said = question(committee, ME, Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE))
    assert [each.id for each in committee.roster.custodians if each.identity.fingerprint in said] == ["us-1"]
