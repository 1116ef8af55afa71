"""Who may give a name or a grant, and whom a custodian still takes for an owner."""

import secrets
from dataclasses import replace

import pytest

from keyquorum_core.changes.delegations import DECRYPT, ENCRYPT
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_custodian.decide.owners.members import require_listed, require_not_removed
from keyquorum_custodian.trust.holders import RequestIdentities
from tests.support.bed.clock import START
from tests.support.boards.by_hand import fresh
from tests.support.ceremonies import refused
from tests.support.rights.teams import own
from tests.support.rights.transfers import AlicesService, scene, template
from tests.support.scenes import gate
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import withhold_decisions

__all__ = ["own", "scene", "template"]


@pytest.mark.parametrize("by_operators", [False, True])
def test_a_custodian_vouches_for_no_transfer_of_a_name_that_another_identity_has(scene, by_operators):
    real = OwnerTransfer(
        "hospital", scene.hospital.identity.public, "bob", scene.bob.identity.public.fingerprint, False
    )
    real = replace(real, by_operators=by_operators)
    scene.node.vouching.require_credible(real)
    false = replace(real, identity=Identity.generate().public)
    error = refused(Reason.UNKNOWN_OWNER, scene.node.vouching.require_credible, false)
    assert error.message == "hospital has another identity"


def test_an_heir_cannot_grant_data_that_the_operators_could_not_pass_on(scene):
    scene.transfer(by_operators=True)
    scene.refuses(scene.request(grant=scene.listed(scene.bob)), "POLICY")
    assert scene.uses(scene.listed(scene.bob, scene.recoverable), scene.recoverable) == "ok"


def test_a_workload_whose_token_has_other_claims_gets_no_key(own):
    own.delegate(own.ci(DECRYPT, ENCRYPT))
    own.serves(own.asks(own.workload()))
    error = own.refuses(own.asks(own.workload(sub="repo:other/app:ref:refs/heads/main")), "TOKEN", "delegate")
    assert error.message == "the token's claim sub does not fit the delegation to ci"


def test_a_delegate_that_the_owner_has_not_listed_gets_no_key(own):
    own.delegate(own.ci(DECRYPT, ENCRYPT))
    error = own.refuses(own.asks(own.alice), "DELEGATION", "delegate")
    assert error.message == "hospital has no delegation to alice, or has revoked it"


def test_a_worker_is_not_suspected_if_its_own_evidence_arrives_out_of_order(scene):
    committee, envelope = scene.committee, gate.signed(scene.committee)
    committee.clock.now += 60
    newer = committee.evidence(scene.worker, scene.signing)
    assert scene.outcome(committee.worker_request(newer, envelope, scene.signing)) == "ok"
    scene.refuses(committee.worker_request(scene.evidence, envelope, scene.signing), "STALE", "recipient")
    assert scene.node.quarantine.entries() == ()
    assert scene.outcome(committee.worker_request(newer, envelope, scene.signing)) == "ok"


# -- the list of members -----------------------------------------------------------------------------------------------


def test_a_members_signature_stops_counting_before_its_removal_is_decided(scene):
    scene.member("aa")

    def require_dora():
        scene.node.sources.views(ADMITTED).require(lambda view: require_listed(view, "dora", "aa" * 32))

    require_dora()
    withhold_decisions(scene.committee)
    enter(scene.committee, scene.order("members", {}))
    assert refused(Reason.UNKNOWN_OWNER, require_dora).message.startswith("the operators have removed this owner")


def test_an_owner_whose_request_is_withheld_stays_replaced_when_its_entry_returns(scene):
    """It would get the keys of the holder in between."""
    node, dora = scene.node, fresh(scene)

    def require_dora():
        identities = RequestIdentities(node.config.directory)
        node.sources.views(ADMITTED).require(
            lambda view: require_not_removed(view, "dora", dora.identity.public, identities)
        )

    first = scene.joins(dora, hidden_from=scene.committee.ids)
    require_dora()
    scene.joins(fresh(scene))
    scene.lists(first)
    error = refused(Reason.UNKNOWN_OWNER, require_dora)
    assert error.message == "the operators have removed or replaced the owner with this name in the list of members"


# -- a status promises nothing that the gate refuses -------------------------------------------------------------------


def grant_for_jobs(scene):
    """Returns the status of a grant to bob's jobs, which is in order at first."""
    grant = Grant(scene.header.digest, "bob", START, START + 60, secrets.token_hex(16))

    def status():
        return scene.node.gate.dry_run().require_grantee(scene.header, grant)

    assert status() == scene.bob.identity.public
    return status


def test_the_status_refuses_a_grant_of_real_data_to_the_owner_for_drills(scene):
    status = grant_for_jobs(scene)
    scene.admit("bob", canary=True, identity=scene.bob.identity)
    assert refused(Reason.CANARY, status).message == "an owner for drills can use only canary keys"


def test_the_status_refuses_a_grant_to_an_owner_at_its_hourly_limit(scene):
    status = grant_for_jobs(scene)
    scene.node.gate.checks.own.quota.count("bob", START, scene.node.config.releases_per_owner_per_hour)
    assert refused(Reason.QUOTA, status).message == "owner bob has reached this custodian's limit of releases per hour"


def test_the_status_refuses_a_grant_to_a_revoked_owner(scene):
    status = grant_for_jobs(scene)
    enter(scene.committee, scene.revocation(scene.bob))
    refused(Reason.REVOKED, status)


def test_the_status_refuses_a_service_whose_job_is_revoked(scene):
    service = AlicesService(scene)
    service.status()
    entry = {"target": "job", "subject": service.binding.job_id, "reason": "leaks", "at": START}
    enter(scene.committee, scene.order("revocations", {"revoked": [entry], "lifted": []}))
    scene.refuses(service.request(), "REVOKED", "revocation")
    refused(Reason.REVOKED, service.status)
