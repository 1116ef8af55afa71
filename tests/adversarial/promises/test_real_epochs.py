"""Promise: workers, agents and clients take an epoch's rule and lease only from a quorum of the present roster."""

from __future__ import annotations

import dataclasses
import os
from types import SimpleNamespace

import pytest

from keyquorum_core.cache import Cache
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.changes.real_epochs import ClaimedEpoch
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import RELEASE, sign_roster
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_custodian.legacy.old_epochs import OlderEpochs
from keyquorum_gpu_worker.coordinator.epochs import _is_real, confirm, rules_of
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from tests.adversarial.promises.test_keys_as_stated import connect, fails, next_roster, older

__all__ = ["older"]


def invent(committee, key_id, epoch):
    """is-1 and no-1 certify an epoch with a lease of a week, under the committee's roster."""
    policy = KeyPolicy(absent_at_most=1, lease_seconds=604800)
    plan = committee.plan(key_id, epoch, kind=Kind.ROTATE, certificate="0" * 64, policy=policy)
    made = EpochCertificate(plan, tuple(os.urandom(32) for _ in range(committee.quorum.seed_count)), ("ch-1",))
    liars = [committee.nodes[name].keystore.identity() for name in made.signers]
    return sign_many(liars, CERTIFICATE_TYPE, made.to_payload())


class WorkerLink:
    """A worker's connection that counts its calls."""

    def __init__(self, scene):
        self.changes = ChangesStub(scene.running.caller("worker", "gpu-1").channel)
        self.confirmed, self.calls = Cache(8), 0

    async def unary(self, method, request):
        self.calls += 1
        return await method(request)


async def test_an_earlier_quorum_cannot_choose_the_rule_or_the_lease(older, monkeypatch):
    scene, committee = older, older.committee
    await scene.run(await scene.plan(Kind.ROTATE))
    await scene.generate("never-rotated")
    places = [("key-1", 2), ("key-1", 3), ("never-rotated", 1), ("never-rotated", 2), ("no-key", 2)]
    invented = [invent(committee, *each) for each in places if each[1] > 1]
    rosters = [committee.roster]
    await next_roster(scene, oldest_release=RELEASE)
    await scene.run(await scene.plan(Kind.ROTATE))
    invented += [invent(committee, "key-1", 3), invent(committee, "key-1", 4), invent(committee, "next-key", 2)]
    rosters.append(committee.roster)
    await next_roster(scene, rule={"at_least": 3})
    await scene.generate("today")
    link, ceremonies = WorkerLink(scene), scene.running.server.ceremonies
    envelopes = [sign_roster(each, [committee.operator.identity]) for each in rosters]

    async def take(certificate, roster=committee.roster, given=envelopes):
        plan = peek_certificate(certificate).plan
        rules = rules_of(pb.Job(certificate=certificate, rosters=given), plan, roster)
        await confirm(link, rules, roster, patience=0)
        return rules

    assert (await take((await ceremonies.key("today", 1)).certificate)).quorum == committee.quorum
    assert link.calls == 0, "the present custodians have signed it"
    for place in 2 * places[:3]:
        assert (await take((await ceremonies.key(*place)).certificate)).quorum == rosters[0].quorum_of()
    assert link.calls == 3, "each epoch is confirmed once"
    link.confirmed.clear()
    behind = await take((await ceremonies.key("key-1", 3)).certificate, rosters[1], [])
    assert behind.terms.seconds == KeyPolicy().lease_seconds

    held, false = OlderEpochs.stated, f"2/{peek_certificate(invented[-1]).digest}"

    def lying(own, name):  # its signers say that they have it, and the third custodian has no such key yet
        return false if name == "next-key/2" and own is not committee.nodes["ch-1"].older_epochs else held(own, name)

    monkeypatch.setattr(OlderEpochs, "stated", lying)
    for certificate in invented:
        error = await fails(Reason.NO_QUORUM, take(certificate))
        assert not error.details, "no custodian is blamed"
    with pytest.raises(KeyquorumError, match="sent no certificate"):
        rules_of(pb.Job(), SimpleNamespace(key_id="key-1", epoch=2), committee.roster)

    honest = ceremonies.key

    async def key(key_id, number=0):
        return dataclasses.replace(await honest(key_id, number), certificate=invented[0])

    async with connect(scene) as client:
        assert [each.epoch for each in await client.key_epochs("key-1")] == [3, 2, 1]
    monkeypatch.setattr(ceremonies, "key", key)
    async with connect(scene) as client:  # the epoch is from before the upgrade, so the ledger does not have it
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
    epoch = ClaimedEpoch("key-1", 1, "a" * 64)
    texts = {"same": epoch.held, "none": "", "other": "1/" + "b" * 64}
    stated = {name: SimpleNamespace(decided=(), keys={epoch.name: texts[each]}) for name, each in said.items()}
    assert _is_real(epoch, then, SimpleNamespace(under_any_roster=stated), present, may_be_older=True) is real
