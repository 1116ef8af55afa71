"""One custodian lies to an honest coordinator about epochs and their numbers."""

import asyncio

import pytest
from sqlalchemy import delete

from keyquorum.admin.keys.ceremonies import CeremonyClient
from keyquorum_coordinator.admin.ceremonies import learning
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_custodian.ceremonies.steps import Steps
from keyquorum_custodian.decide.ceremonies import making as make_checks
from keyquorum_custodian.drills.faults import faults_of
from keyquorum_custodian.server.calls import description
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene
from tests.support.ceremonies import Make, refused
from tests.support.custodian import save_keys
from tests.support.keys.lasting_harm import by_one, c
from tests.support.keys.lying_custodians import describe_more, probe

__all__ = ["c", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_invented_epochs_stop_no_repair(scene, monkeypatch):
    monkeypatch.setattr(learning, "_DOUBTED_SECONDS", 2)
    s, c = scene, scene.committee
    asked = []

    async def slow(request):
        if request.key_id == "ghost":
            asked.append(request.epoch)
            await asyncio.sleep(29)

    s.wire.rewrite_requests("Ceremonies/GetCertificate", slow, at=c.ids[0])
    await s.generate("bird", policy=KeyPolicy(canary=True))
    await s.running.server.tending.look()
    faults_of(victim := c.nodes[c.ids[2]]).inject("ab" * 16, "bird", "lost", seconds=1)
    describe_more(scene, c.ids[0], [pb.KeyEpoch(key_id="ghost", epoch=n + 1) for n in range(1000)])
    await probe(s)
    async with asyncio.timeout(120):
        await s.running.server.tending.look()
    assert asked
    assert victim.keystore.epoch("bird", 1) is not None


async def test_a_void_certificate_is_not_learned(scene, monkeypatch):
    """One operator cancels its rotation in the ledger while the corrupt custodian delays its signature."""
    c, server = scene.committee, scene.running.server
    await scene.generate("real")
    liar, plan, honest = c.nodes[c.ids[0]], await scene.plan(CeremonyKind.ROTATE, "real"), Steps.confirm
    async with connect(scene) as client:
        signed, go = asyncio.Event(), asyncio.Event()

        async def confirm(self, *a, **k):
            answer = await honest(self, *a, **k)
            if self._context.me == c.ids[0]:
                signed.set()
                await go.wait()
            return answer

        monkeypatch.setattr(Steps, "confirm", confirm)
        task = asyncio.create_task(scene.run(plan))
        await signed.wait()
        await asyncio.sleep(0.5)

        async def only_in_ledger(self, ceremony_id, why="", *, now):
            await self._outcomes.cancel(ceremony_id, self._operators[0].identity, now)

        monkeypatch.setattr(CeremonyClient, "cancel", only_in_ledger)
        await client.ceremony_cancel(plan.ceremony_id)
        go.set()
        await asyncio.gather(task, return_exceptions=True)
        rows = liar.keystore.select("SELECT * FROM change_contents")
        found = [v for row in rows for v in row if isinstance(v, bytes) and b"epoch-certificate" in v]
        void = next(v for v in found if peek_certificate(v).plan == plan)
    describe_more(scene, c.ids[0], [pb.KeyEpoch(key_id="real", epoch=2, state="active")])
    own = liar.ceremonies.certificate
    monkeypatch.setattr(liar.ceremonies, "certificate", lambda k, n: void if (k, n) == ("real", 2) else own(k, n))
    await probe(scene)
    await server.tending.look()
    assert [(each.epoch, each.state) for each in await scene.epochs("real")] == [(1, "active")]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", ["key-1", "later"])
async def test_a_real_epoch_is_learned_from_its_only_holder(scene, key):
    server = scene.running.server
    await scene.generate("later")
    await server.database.write(lambda session: session.execute(delete(KeyRow)))
    await server.tending._learning._learn_from("ch-1", [(key, 1), ("lost", 1)])
    assert [(each.epoch, each.state) for each in await scene.epochs(key)] == [(1, "active")]


async def test_a_liar_cannot_choose_the_last_number_that_one_operator_may_sign(scene, monkeypatch):
    s, c = scene, scene.committee
    c.further_operators.append(save_keys(c.folder, "per", "operator"))
    await next_roster(s)
    await next_roster(s, operator_threshold=2)
    check, confirm = make_checks._check_number, Steps.confirm

    def used(context, plan, newest):
        if context.me == c.ids[0] and plan.epoch < 501:
            raise StateError(Reason.EXISTS, "used", details={"next_epoch": "501"})
        check(context, plan, newest)

    async def refuse(self, *a, **k):
        if self._context.me == c.ids[0]:
            await asyncio.sleep(0.5)
            raise StateError(Reason.STATE, "no")
        return await confirm(self, *a, **k)

    async with connect(s) as client:
        with monkeypatch.context() as hostile:
            hostile.setattr(make_checks, "_check_number", used)
            hostile.setattr(Steps, "confirm", refuse)
            with pytest.raises(KeyquorumError, match="claims that key key-1 has used"):
                await client.key_rotate("key-1")
        assert (await client.key_rotate("key-1")).epoch == 2


@pytest.mark.quick
def test_one_operator_makes_no_more_epochs_than_fit_into_a_list(c, monkeypatch):
    node = c.nodes["ch-1"]
    entry = description._epoch_list(node).epochs[0]
    entry.key_id, entry.epoch, entry.retired_at, entry.terms = "k" * 64, 2**53, 2**33, 4096
    assert entry.ByteSize() + 3 <= make_checks._LISTED_BYTES
    monkeypatch.setattr(type(node.epochs), "count", lambda _: 47_184)
    by_one(Make(c, c.plan("last"))).propose()
    monkeypatch.setattr(type(node.epochs), "count", lambda _: 47_185)
    refused(Reason.QUOTA, by_one(Make(c, c.plan("more"))).propose)
