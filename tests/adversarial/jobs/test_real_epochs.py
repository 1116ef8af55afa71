"""Promise: workers, agents and clients take an epoch's rule and lease only from a quorum of the present roster."""

from __future__ import annotations

import pytest

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.owners import ListedService, ServiceValue, Withdrawal
from keyquorum_core.changes.statement import Question
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_gpu_worker.cluster.epochs import rules_of
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import StateRequest
from keyquorum_runtime.rpc.changes import question_message
from tests.support.bed.cluster import connect, fails, next_roster, running_cluster, scene
from tests.support.keys.invented_epochs import EarlierQuorum, WorkerLink, agents_config, invent
from tests.support.scenes.changes import owners_change

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_an_earlier_quorum_cannot_choose_the_rule_or_the_lease(scene):
    committee, earlier = scene.committee, scene.committee.roster
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    invented = [invent(committee, *place) for place in [("key-1", 2), ("key-1", 3), ("no-key", 2)]]
    await next_roster(scene, rule={"at_least": 3})
    await scene.generate("today")
    link, (today,), real = WorkerLink(scene), await scene.epochs("today"), await scene.epochs("key-1")

    assert (await link.take(today.certificate, [earlier])).quorum == committee.quorum
    assert link.calls == 0, "the present custodians have signed it"
    for key in 2 * real:
        assert (await link.take(key.certificate, [earlier])).quorum == earlier.quorum_of()
    assert link.calls == 2, "each epoch is confirmed once"
    link.confirmed.clear()
    behind = await link.take(real[0].certificate, [], roster=earlier)
    assert behind.terms.seconds == KeyPolicy().lease_seconds

    for certificate in invented:
        error = await fails(Reason.NO_QUORUM, link.take(certificate, [earlier]))
        assert not error.details, "no custodian is blamed"
    with pytest.raises(KeyquorumError, match="sent no certificate"):
        rules_of(pb.Job(), peek_certificate(invented[0]).plan, committee.roster)
    scene.wire.rewrite("Keys/Get", lambda key: setattr(key, "certificate", invented[0]))
    async with connect(scene) as client:
        await fails(Reason.EPOCH, client.key("key-1", 2))


async def test_a_quorum_of_an_earlier_rule_cannot_choose_an_agents_service(scene, tmp_path):
    """Two custodians were a quorum when the epoch was made. Now all three are needed."""
    committee = scene.committee
    certificate, earlier = (await scene.running.server.ceremonies.key("key-1", 1)).certificate, committee.roster
    await next_roster(scene, rule={"at_least": 3})
    alice = committee.owner.identity
    agent = Leasing(agents_config(scene, tmp_path / "agent"), "agent-1")

    async def listed(signer):
        liars = EarlierQuorum(committee, certificate, earlier, signer)
        entry = ListedService(revocation_id(liars.subject), liars.manifest.not_after)
        value = ServiceValue(owner="alice", identity=signer.public, name="model", services=(entry,))
        await scene.running.server.changes.enter(owners_change(committee, signer, value))
        await scene.running.server.changes.take_offers(decide=True)
        return liars

    async def lease(liars):
        agent._stub, agent.link.stream = liars, liars.stream
        await agent.fetch("alice/model")
        assert (await agent.lease())[0].key(0) == liars.root

    try:
        for how in ("by its id", "by its name"):
            await lease(liars := await listed(alice))
            what = {"ends": (revocation_id(liars.subject),)} if how == "by its id" else {"service": "model"}
            value = Withdrawal(owner="alice", identity=alice.public, **what)
            if how == "by its id":
                await fails(Reason.NO_QUORUM, lease(await listed(Identity.generate())))
            await scene.running.server.changes.enter(owners_change(committee, alice, value))
            await fails(Reason.NO_QUORUM, lease(liars))
    finally:
        await agent.close()


async def test_a_worker_gets_no_list_of_owners(scene):
    changes = WorkerLink(scene).changes
    for name, count in (("alice", 3), ("nobody", 0)):
        answer = await changes.State(StateRequest(question=question_message(Question("0" * 32, owner=name))))
        assert len(answer.statements) == count
