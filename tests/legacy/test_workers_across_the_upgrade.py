"""Workers and agents confirm epochs from before the upgrade with a quorum of the present roster."""

import dataclasses
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.owners import ListedService, ServiceValue
from keyquorum_core.changes.real_epochs import UnverifiedEpoch
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_core.operators.roster import RELEASE, sign_roster
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_custodian.migration.old_epochs import OlderEpochs
from keyquorum_gpu_worker.cluster.epochs import _is_real, confirm, rules_of
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.cluster import connect, fails, next_roster
from tests.support.keys import invented_epochs as real
from tests.support.legacy.older_cluster import older
from tests.support.scenes.changes import owners_change

__all__ = ["older"]
pytestmark = pytest.mark.slow


async def require_all_three(scene):
    with pytest.raises(
        KeyquorumError, match="sets no minimum cluster version"
    ):  # it is installed, but enters no ledger
        await next_roster(scene, rule={"at_least": 3})


async def test_a_running_job_renews_no_lease_under_an_invented_epoch_after_the_upgrade(older):
    committee = older.committee
    await older.run(await older.plan(CeremonyKind.ROTATE))
    true, false = (
        (await older.running.server.ceremonies.key("key-1", 2)).certificate,
        real.invent(committee, "key-1", 2),
    )
    rosters = [sign_roster(committee.roster, [committee.operator.identity])]
    await require_all_three(older)
    honest, invented = (
        rules_of(pb.Job(certificate=each, rosters=rosters), peek_certificate(each).plan, committee.roster)
        for each in (true, false)
    )
    await next_roster(older, oldest_release=RELEASE)
    link = real.WorkerLink(older)
    await confirm(link, honest, committee.roster, patience=0)
    await fails(Reason.NO_QUORUM, confirm(link, invented, committee.roster, patience=0))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sent", ["true", "invented", "none"])
async def test_an_earlier_quorum_cannot_choose_a_running_agents_lease(older, tmp_path, monkeypatch, sent):
    committee, alice, week = older.committee, older.committee.owner.identity, KeyPolicy(lease_seconds=604800)
    monkeypatch.setattr(real, "Service", partial(real.Service, lease_seconds=week.lease_seconds))
    await older.run(await older.plan(CeremonyKind.ROTATE))
    true = (await older.running.server.ceremonies.key("key-1", 2)).certificate
    certificate = real.invent(committee, "key-1", 2) if sent == "invented" else true
    liars = real.EarlierQuorum(committee, certificate, committee.roster, alice)
    if sent == "none":
        liars.job.certificate = b""
    else:
        await require_all_three(older)
    agent = Leasing(real.agents_config(older, tmp_path / "agent"), "agent-1")
    try:
        agent._stub, agent.link.stream = liars, liars.stream
        await agent.fetch("alice/model")
        await agent.lease()
        await next_roster(older, oldest_release=RELEASE, rule={"at_least": 3})
        entry = ListedService(revocation_id(liars.subject), liars.manifest.not_after)
        value = ServiceValue(owner="alice", identity=alice.public, name="model", services=(entry,))
        await older.running.server.changes.enter(owners_change(committee, alice, value))
        await older.running.server.changes.take_offers(decide=True)
        monkeypatch.setattr("keyquorum_gpu_worker.legacy.protocol.confirm", partial(confirm, patience=0))
        if sent == "none":
            liars.plan = dataclasses.replace(liars.plan, policy=week)
        with nullcontext() if sent == "true" else pytest.raises(KeyquorumError, match="certificate"):
            assert (await agent.lease())[1].terms.seconds == KeyPolicy().lease_seconds
    finally:
        await agent.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", [{"rule": {"at_least": 3}}, {"add": ("ch-2", "CH"), "rule": {"at_least": 3}}])
async def test_an_honest_job_on_a_retired_epoch_outlasts_an_upgrade_to_a_new_committee(older, change):
    await older.run(await older.plan(CeremonyKind.ROTATE))
    true = (await older.running.server.ceremonies.key("key-1", 2)).certificate
    rules = rules_of(pb.Job(certificate=true), peek_certificate(true).plan, older.committee.roster)
    await older.run(await older.plan(CeremonyKind.ROTATE))
    await next_roster(older, oldest_release=RELEASE, **change)
    link = real.WorkerLink(older)
    await confirm(link, rules, older.committee.roster, patience=3)
    assert link.calls


async def test_an_earlier_quorum_cannot_invent_an_epoch_from_before_the_upgrade(older, monkeypatch):
    committee = older.committee
    await older.run(await older.plan(CeremonyKind.ROTATE))
    await older.generate("never-rotated")
    places = [("key-1", 2), ("key-1", 3), ("never-rotated", 2), ("no-key", 2)]
    invented = [real.invent(committee, *place) for place in places]
    rosters = [committee.roster]
    await next_roster(older, oldest_release=RELEASE)
    await older.run(await older.plan(CeremonyKind.ROTATE))
    invented.append(real.invent(committee, "next-key", 2))
    rosters.append(committee.roster)
    await next_roster(older, rule={"at_least": 3})
    link = real.WorkerLink(older)
    for place in 2 * [("key-1", 2), ("never-rotated", 1)]:
        certificate = (await older.running.server.ceremonies.key(*place)).certificate
        assert (await link.take(certificate, rosters)).quorum == rosters[0].quorum_of()
    assert link.calls == 2, "each epoch is confirmed once"

    held, false = OlderEpochs.stated, f"2/{peek_certificate(invented[-1]).digest}"

    def lying(own, name):  # its signers say that they have it, and the third custodian has no such key yet
        return false if name == "next-key/2" and own is not committee.nodes["ch-1"].older_epochs else held(own, name)

    monkeypatch.setattr(OlderEpochs, "stated", lying)
    for certificate in invented:
        error = await fails(Reason.NO_QUORUM, link.take(certificate, rosters))
        assert not error.details, "no custodian is blamed"
    async with connect(older) as client:
        assert [each.epoch for each in await client.key_epochs("key-1")] == [3, 2, 1]
    older.wire.rewrite("Keys/Get", lambda key: setattr(key, "certificate", invented[0]))
    async with connect(older) as client:
        await fails(Reason.EPOCH, client.key("key-1", 2))
        await fails(Reason.EPOCH, client._session.made_for(client._session.connection("owner"), "key-1", 2))


@pytest.mark.parametrize(
    ("said", "real"),
    [
        ({"a": "same", "b": "same"}, True),
        ({"a": "same", "b": "same", "d": "other"}, True),
        ({"a": "same", "d": "none"}, False),
        ({"a": "same", "d": "same"}, False),
        ({"a": "same", "b": "other", "d": "none"}, False),
    ],
)
def test_a_liar_and_a_new_custodian_confirm_no_epoch_from_before_the_upgrade(said, real):
    then, present = (Quorum({"at_least": 2}, [Custodian(name, "CH") for name in names]) for names in ("abc", "abd"))
    epoch = UnverifiedEpoch("key-1", 1, "a" * 64)
    texts = {"same": epoch.held, "none": "", "other": "1/" + "b" * 64}
    stated = {name: SimpleNamespace(decided=(), keys={epoch.name: texts[each]}) for name, each in said.items()}
    assert _is_real(epoch, then, SimpleNamespace(under_any_roster=stated), present, may_be_older=True) is real
