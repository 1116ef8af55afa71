"""Neither one custodian's imported revocations nor a revoked key end a listed grant."""

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from keyquorum_core.migration.revocation_lists import revoked
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.ceremonies import refused
from tests.support.restores import custodians as old
from tests.support.restores.custodians import scene
from tests.support.rights.owners_changes import lying_list
from tests.support.rights.stored_revocations import store_revocation
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import DAY

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def settle(committee):
    enter(committee, *dict.fromkeys(old.offers(committee)))


def test_one_custodians_list_ends_no_grant(scene):
    committee = scene.committee
    grant = old.listed(scene)
    enter(committee, lying_list(committee, committee.ids[2], f"hospital/{Grant.peek(grant).id}"))
    node = committee.nodes[old.ME]
    assert node.changes.committed(revoked("hospital", Grant.peek(grant).id))
    assert node.gate.release(scene.request(grant=grant)).custodian == old.ME


def test_a_quorums_lists_end_a_grant_at_a_custodian_that_never_stored_the_revocation(scene):
    committee = scene.committee
    grant = old.listed(scene)
    for name in committee.ids[1:]:
        store_revocation(committee.nodes[name], "hospital", Grant.peek(grant).id)
        committee.nodes.pop(name).close()
        committee.open(name)
    settle(committee)
    refused(Reason.REVOKED, committee.nodes[old.ME].gate.release, scene.request(grant=grant))
    assert old.offers(committee) == []


def test_a_revoked_key_ends_no_grant(scene):
    committee, fingerprint = scene.committee, scene.hospital.identity.public.fingerprint
    grant, now = old.listed(scene), committee.clock.now
    enter(committee, first := old.revoking(committee, 1, fingerprint))
    enter(committee, old.withdrawal(scene, grant))
    settle(committee)
    body = {"revoked": [], "lifted": [{"target": "owner", "subject": fingerprint, "reason": "test", "at": now}]}
    about = {"cluster_id": committee.roster.cluster_id, "replaces": name_of(first).digest}
    lift = Bulletin("demo", "revocations", 2, now, now + DAY, body, **about)
    enter(committee, sign_bulletin(lift, [committee.operator.identity]))
    scene.evidence = committee.evidence(scene.worker, Identity.generate())
    request = scene.request(grant=grant)
    for name, node in reversed(committee.nodes.items()):
        assert node.gate.release(request).custodian == name
