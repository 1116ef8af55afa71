"""Custodians that come back from a backup, or on an old disk."""

import shutil

import pytest

from keyquorum_core.changes.owners import DataSetValue, ListedGrant, Withdrawal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.ceremonies import refused
from tests.support.custodian import THREE
from tests.support.data_sets import Scene
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.transitions import DAY, approve, asked, serving, vouch

ME = "ch-1"


@pytest.fixture
def scene(tmp_path, request):
    made = Scene(tmp_path / "cluster", *getattr(request, "param", (THREE, 2)))
    yield made
    made.committee.close()


def bring_back(scene, backup):
    """An honest restore up to the testimonies. Returns the call that brings them."""
    committee = scene.committee
    missed, envelope = f"rosters/{committee.roster.version}.json", committee.roster_envelope
    restoring.wreck_and_restore(committee, ME, backup)
    (committee.directory(ME) / missed).write_bytes(envelope)
    committee.ledger.enter(committee.roster_envelope)
    for name in committee.ids:
        committee.open(name, shown=False)
    offers(committee)  # a coordinator can ask for them before it shows the ledger
    vouch(committee)
    scene.node = committee.nodes[ME]
    approve(scene.node, "restore")
    nonce, _ = scene.node.restoration.challenge()
    return lambda: scene.node.restoration.vouch(nonce, restoring.all_say(committee, ME, nonce))


def restore(scene, backup):
    """An honest restore, with all approvals and testimonies."""
    committee = scene.committee
    bring_back(scene, backup)()
    for node in committee.nodes.values():
        if asked(node, "lost-custodian"):
            approve(node, "lost-custodian")
    vouch(committee)
    assert serving(committee) == set(committee.ids)
    scene.evidence = committee.evidence(scene.worker, Identity.generate())
    return scene.node


def copy_disk(committee, to):
    committee.nodes.pop(ME).close()
    shutil.copytree(committee.directory(ME), to)
    committee.open(ME)
    return to


def reset_disk(committee, copy):
    committee.nodes.pop(ME).close()
    shutil.rmtree(committee.directory(ME))
    shutil.copytree(copy, committee.directory(ME))
    return committee.open(ME, shown=False)


def listed(scene, **limits):
    committee, hospital = scene.committee, scene.hospital.identity
    grant = scene.grant(to_identity=committee.owner.identity.public.fingerprint, listed=True, **limits)
    about, grants = {"owner": "hospital", "identity": hospital.public}, (ListedGrant.of(Grant.peek(grant)),)
    value = DataSetValue(**about, name="cohort", digest=scene.header.digest, grants=grants)
    enter(committee, owners_change(committee, hospital, value))
    return grant


def withdrawal(scene, grant):
    hospital = scene.hospital.identity
    ending = Withdrawal(owner="hospital", identity=hospital.public, ends=(Grant.peek(grant).id,))
    return owners_change(scene.committee, hospital, ending)


def offers(committee):
    return [content for node in committee.nodes.values() for each in node.changes.offers for content in each()]


def revoking(committee, version, *owners, replaces=""):
    """The operators' list. It is a change once the roster has a cluster id."""
    now, about = committee.clock.now, {"cluster_id": committee.roster.cluster_id, "replaces": replaces}
    entries = [{"target": "owner", "subject": each, "reason": "test", "at": 1} for each in owners]
    made = Bulletin("demo", "revocations", version, now, now + DAY, {"revoked": entries, "lifted": []}, **about)
    return sign_bulletin(made, [committee.operator.identity])


def hear(c, *names):
    restoration = c.nodes[ME].restoration
    nonce, _ = restoration.challenge()
    return restoration.vouch(nonce, restoring.all_say(c, ME, nonce, *names))


def return_with(c, *names):
    refused(Reason.RESTORED, hear, c, *names)
    approve(c.nodes[ME], "return")
    hear(c, *names)
