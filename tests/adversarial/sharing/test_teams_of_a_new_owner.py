"""No member reaches from one of an heir's teams into another, and no heir counts as a second person."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_coordinator.sharing.grants import Grants
from keyquorum_core.changes.approvals import Approval, Asker
from keyquorum_core.changes.owners import DataSetValue, Notice
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import REGISTER, DataNotice, slots_file
from keyquorum_custodian.trust.data_notices import dependents
from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_local.layout import SERVICES
from keyquorum_protos.v1 import sealing_pb2 as pb
from tests.support import policies
from tests.support.bed.clock import START
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.bed.scripted_client import ScriptedConnection
from tests.support.ceremonies import refused
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.former_members import everywhere, forge
from tests.support.rights.services import owners
from tests.support.rights.successors import dora, granted_job, heir, local
from tests.support.rights.transfers import AlicesService
from tests.support.scenes.changes import enter, owners_change

__all__ = ["dora", "heir", "local", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


def test_a_worker_enforces_a_grant_between_an_heirs_names(local):
    job, given = granted_job(local, outputs={"mean": 8}, review_outputs=local.bob.recipient.public)
    supplied = pb.GetJobDataResponse(data=[{"header": given.header, "grant": given.grant}])
    data = JobData(SimpleNamespace(link=ScriptedConnection(local.committee, {"Sealing/GetJobData": supplied})))
    asyncio.run(data.parts(SimpleNamespace(manifest=job, job_id="a" * 26)))
    assert (data.granted, data.limits, [each.name for each in data.reviewers]) == (True, {"mean": 8}, ["bob"])


def test_the_coordinator_sends_a_grant_between_an_heirs_names(local):
    """The database is a stand-in."""
    job, given = granted_job(local)
    rows = [SimpleNamespace(envelope=given.grant, grant_id="", revoked=False)]
    session = SimpleNamespace(scalar=lambda _: given.header, scalars=lambda _: rows)
    grants = SimpleNamespace(_clock=local.committee.clock)
    asked = {"session": session, "manifest": job, "digest": job.options.data_sets[0]}
    assert Grants.input(grants, **asked).grant == given.grant
    rows.clear()
    refused(Reason.GRANT, lambda: Grants.input(grants, **asked))


def test_an_heir_does_not_approve_its_inherited_service(local):
    committee, service, carol = local.committee, AlicesService(local), local.admit("carol")
    local.transfer(committee.owner, name="alice")
    rule = '@id("two") forbid(principal, action == Action::"release", resource)'
    rule += ' unless { context.approvals.by.containsAny(["bob", "carol"]) };'
    engine = policies.engine(policies.ALLOW_ALL + SERVICES + rule)
    local.node.policy._documents.engine = lambda: engine
    scope = Asker("alice", "", committee.owner.identity.public).for_period("key-1", "internal")
    about = {"request": scope, "scope": scope, "reason": "audit", "not_after": START + 999}
    for each in (local.bob, carol):
        assert refused(Reason.APPROVAL, local.node.gate.release, service.request()).details["approvers"] == "carol"
        approval = Approval(owner=each.name, identity=each.identity.public, **about)
        enter(committee, owners_change(committee, each.identity, approval))
    assert local.outcome(service.request()) == "ok"


async def test_a_member_of_another_team_does_not_replace_inherited_data(owners, dora, heir, monkeypatch, tmp_path):
    """Bob has left the team dora, and is still in the team alice."""
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        to, signer = await alice.key_export("key-1"), (await bob._session.unlocked("owner")).identity
        (plain := tmp_path / "plain").write_text("real")
        real = Sealer(describe(to, dora, "d", "personal"), to, dora.identity, silent).seal(plain, tmp_path / "d.kqs")
        value = DataSetValue(owner="dora", identity=dora.identity.public, name="d", digest=real.digest)
        own = owners.alice.identity
        await owners.enter(owners_change(owners.committee, own, replace(value, signer=own.public)))
        for team in (alice, heir):
            await team.team_add("bob", until="1d", actions=["store"])
        await heir.team_remove("bob")
        false = await forge(heir, signer, tmp_path)
        everywhere(monkeypatch, false)
        await fails(Reason.NOT_FOUND, find_data(heir._session, "d"))
        member = Delegate("bob", signer.public)
        value = DataSetValue(owner="alice", identity=own.public, name="d", digest=false.digest, delegate=member)
        await owners.enter(owners_change(owners.committee, signer, value))
        await fails(Reason.NOT_FOUND, find_data(heir._session, "d"))


async def test_a_notice_under_another_name_does_not_pass_for_a_registration(owners, heir):
    """The next owner of the name dora could release what is registered under it."""
    await heir.team_add("bob", until="1d", actions=["encrypt"])
    stranger, own = Identity.generate(), owners.alice.identity.public
    notice = DataNotice(owners.committee.cluster, "key-1", 1, "dora", 1, REGISTER, (slots_file("alice", "app"),))
    value = Notice(owner="dora", identity=own, notice=notice, delegate=Delegate("bob", stranger.public))
    await owners.enter(owners_change(owners.committee, stranger, value, replaces=""))
    async with connect(owners.scene) as alice:
        await SecretEpochs(alice._session, SimpleNamespace(owner="alice", name="app", key_id="key-1"), own).keep(1)
    for node in owners.committee.nodes.values():
        assert [each.owner for each in dependents(node.keystore, "key-1", 1)] == ["alice", "dora"]
