"""The gate, the status and the worker judge a grant alike, also after a transfer."""

import asyncio
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest

from keyquorum.sharing.grants.named_data import find_data
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_custodian.decide.permits import Data
from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_protos.v1 import sealing_pb2 as pb
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.bed.scripted_client import ScriptedConnection, in_turn
from tests.support.ceremonies import refused
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.former_members import everywhere, forge
from tests.support.rights.services import owners
from tests.support.rights.successors import dora, granted_job, heir, local
from tests.support.rights.teams import Team
from tests.support.rights.transfers import AlicesService
from tests.support.scenes.changes import enter, owners_change

__all__ = ["dora", "heir", "local", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


def granted_service(local, **limits):
    service = AlicesService(local, local.header)
    service.inputs = (DataInput(local.header.encoded, local.listed(**limits)),)
    return service


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["handed over", "handed over and revoked", "recovered"])
def test_a_service_does_not_keep_a_grant_to_its_retired_identity(local, how):
    alice, service, gate = local.committee.owner, granted_service(local), local.node.gate
    grant = Grant.open(service.inputs[0].grant, local.header)
    assert local.outcome(service.request()) == "ok"
    local.transfer(alice, name="alice", by_operators=how == "recovered")
    if how.endswith("revoked"):
        enter(local.committee, local.revocation(alice))
    # The status tells the data's owner that this grant does not work.
    refused(Reason.GRANT, gate.dry_run().require_asker, "alice", grant.to_identity, "key-1", 1)
    assert local.outcome(service.request()) is Reason.GRANT
    refused(Reason.GRANT, gate.dry_run().require_data, Data(b"", ((local.header, grant),)), alice.identity.public)


def test_a_grant_between_an_heirs_names_cannot_be_left_out(local):
    job, given = granted_job(local, outputs={"mean": 8})
    signed = sign_manifest(job, local.committee.owner.identity)
    request = Team.logged(local, signed, local.evidence, (DataInput(given.header),), data=job.options.data_sets)
    assert local.outcome(request) is Reason.GRANT


def test_no_renewal_changes_the_limits(local):
    job, given = granted_job(local, outputs={"mean": 8})
    limited, documents = Grant.peek(given.grant), SimpleNamespace(manifest=job, job_id="a" * 26)
    reviewed = replace(limited, review_outputs=local.bob.recipient.public)
    grants = b"", given.grant, reviewed.sign(local.bob.identity)
    for pair in product(grants, repeat=2):
        answers = (pb.GetJobDataResponse(data=[{"header": given.header, "grant": grant}]) for grant in pair)
        link = ScriptedConnection(local.committee, {"Sealing/GetJobData": in_turn(*answers)})
        data = JobData(SimpleNamespace(link=link))
        if pair[0]:
            asyncio.run(data.parts(documents))
        if pair[0] != pair[1] or not pair[0]:
            refused(Reason.GRANT, asyncio.run, data.parts(documents))


async def test_an_heir_takes_no_false_data_of_its_other_name(owners, heir, monkeypatch, tmp_path):
    """Bob has left the team dora, and is still in the team alice. Alice names dora/d in a job of her own name."""
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        signer, own = (await bob._session.unlocked("owner")).identity, owners.alice.identity
        for team in (alice, heir):
            await team.team_add("bob", until="1d", actions=["store"])
        await heir.team_remove("bob")
        false = await forge(heir, signer, tmp_path)
        everywhere(monkeypatch, false)
        member = Delegate("bob", signer.public)
        value = DataSetValue(owner="alice", identity=own.public, name="d", digest=false.digest, delegate=member)
        await owners.enter(owners_change(owners.committee, signer, value))
        await fails(Reason.NOT_FOUND, find_data(alice._session, "dora/d"))
        await owners.enter(owners_change(owners.committee, own, replace(value, owner="dora", delegate=None)))
        assert (await find_data(alice._session, "dora/d")).digest == false.digest


def test_an_heirs_own_job_needs_no_grant_for_its_other_name(local):
    """So custodians compare no names, and only the client can refuse false data."""
    local.transfer()
    header, bob = local.sealed(local.heir, name="unlisted"), local.bob.identity
    options = JobOptions(data={"/d": header.digest})
    signed = sign_manifest(local.committee.manifest(owner="bob", owner_identity=bob.public, options=options), bob)
    request = Team.logged(local, signed, local.evidence, (DataInput(header.encoded),), data=options.data_sets)
    assert local.outcome(request) == "ok"
