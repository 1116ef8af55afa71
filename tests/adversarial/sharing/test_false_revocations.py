"""Neither one custodian nor a revoked key ends a listed grant in the way of release 0.2."""

import asyncio
from contextlib import suppress

import pytest
from keyquorum_core.legacy.grant_revocation import GrantRevocation

from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.migration.revocation_lists import revoked
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_protos.v1.custodian_pb2 import RevokeGrantRequest
from tests.support.ceremonies import refused
from tests.support.data_sets import service_of
from tests.support.restores import custodians as old
from tests.support.restores.custodians import scene
from tests.support.rights.owners_changes import lying_list
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import DAY, vouch

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def settle(committee):
    enter(committee, *dict.fromkeys(old.offers(committee)))


def revoke_as_before(scene, grant, at=old.ME):
    signed = GrantRevocation("demo", "hospital", Grant.peek(grant).id).sign(scene.hospital.identity)
    calls = service_of(scene.committee.nodes[at])
    return asyncio.run(calls.RevokeGrant(RevokeGrantRequest(revocation=signed), None)).receipt


def test_one_custodians_list_ends_no_grant(scene):
    committee = scene.committee
    grant = old.listed(scene)
    enter(committee, lying_list(committee, committee.ids[2], f"hospital/{Grant.peek(grant).id}"))
    node = committee.nodes[old.ME]
    assert node.changes.committed(revoked("hospital", Grant.peek(grant).id))
    assert node.gate.release(scene.request(grant=grant)).custodian == old.ME


def test_a_receipt_waits_until_the_revocation_holds_at_a_custodian_that_never_got_it(scene):
    committee = scene.committee
    grant, (_, second, third) = old.listed(scene), committee.ids
    for name in (second, third):
        refused(Reason.LEDGER_UNWITNESSED, revoke_as_before, scene, grant, name)
        settle(committee)
    assert revoke_as_before(scene, grant, second)
    refused(Reason.REVOKED, committee.nodes[old.ME].gate.release, scene.request(grant=grant))
    assert old.offers(committee) == []


@pytest.mark.parametrize("way", ["withdrawal", "release 0.2"])
def test_a_revoked_key_ends_no_grant(scene, way):
    committee, fingerprint = scene.committee, scene.hospital.identity.public.fingerprint
    grant, now = old.listed(scene), committee.clock.now
    enter(committee, first := old.revoking(committee, 1, fingerprint))
    if way == "withdrawal":
        enter(committee, old.withdrawal(scene, grant))
    else:
        refused(Reason.REVOKED, revoke_as_before, scene, grant)
    settle(committee)
    body = {"revoked": [], "lifted": [{"target": "owner", "subject": fingerprint, "reason": "test", "at": now}]}
    about = {"cluster_id": committee.roster.cluster_id, "replaces": name_of(first).digest}
    lift = Bulletin("demo", "revocations", 2, now, now + DAY, body, **about)
    enter(committee, sign_bulletin(lift, [committee.operator.identity]))
    scene.evidence = committee.evidence(scene.worker, Identity.generate())
    request = scene.request(grant=grant)
    for name, node in reversed(committee.nodes.items()):
        assert node.gate.release(request).custodian == name


@pytest.mark.parametrize("state", ["cut off", "restored"])
def test_a_key_that_was_revoked_days_ago_ends_no_grant(scene, state):
    committee = scene.committee
    grant, others = old.listed(scene), committee.ids[1:]
    backup = restoring.back_up(committee, old.ME)
    readers = others if state == "cut off" else None
    revocation = old.revoking(committee, 1, scene.hospital.identity.public.fingerprint)
    enter(committee, revocation, names=readers, cosigners=readers)
    committee.clock.now += 2 * DAY
    if state == "restored":
        restoring.wreck_and_restore(committee, old.ME, backup)
        committee.ledger.enter(committee.roster_envelope)
        for name in committee.ids:
            committee.open(name, shown=False)
    with suppress(KeyquorumError):
        revoke_as_before(scene, grant)
    vouch(committee)
    enter(committee, lying_list(committee, others[1], f"hospital/{Grant.peek(grant).id}"))
    settle(committee)
    assert not committee.nodes[others[0]].changes.has(revoked("hospital", Grant.peek(grant).id, listed=True))


def test_a_revocation_for_another_cluster_ends_no_grant(scene):
    grant, calls = old.listed(scene), service_of(scene.node)
    signed = GrantRevocation("pilot", "hospital", Grant.peek(grant).id).sign(scene.hospital.identity)
    with suppress(KeyquorumError):
        asyncio.run(calls.RevokeGrant(RevokeGrantRequest(revocation=signed), None))
    assert scene.node.gate.release(scene.request(grant=grant)).custodian == old.ME


def test_the_last_revocation_within_the_quota_can_be_repeated(scene, monkeypatch):
    monkeypatch.setattr("keyquorum_custodian.migration.revoked_grants._MAX_REVOKED", 1)
    grant = scene.grant()
    refused(Reason.LEDGER_UNWITNESSED, revoke_as_before, scene, grant)
    settle(scene.committee)
    refused(Reason.LEDGER_UNWITNESSED, revoke_as_before, scene, grant)
    refused(Reason.QUOTA, revoke_as_before, scene, scene.grant())
